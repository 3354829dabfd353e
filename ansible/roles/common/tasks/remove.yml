---
- name: Remove services, keys, state and releases
  ansible.builtin.script:
    cmd: remove.sh
    removes: /opt/fleetfed
