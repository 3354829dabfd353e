---
- name: Restart the broker
  ansible.builtin.systemd_service:
    name: fleetfed-broker
    state: restarted
    daemon_reload: true
  timeout: "{{ common_start_seconds }}"

- name: Tell the broker of new lists
  ansible.builtin.systemd_service:
    name: fleetfed-broker
    state: reloaded
    daemon_reload: true
