---
- name: Purge the packages, with the keys and the state
  ansible.builtin.shell:
    cmd: dpkg --purge $(dpkg-query --show --showformat '${Package} ' 'fleetfed*')
    removes: /var/lib/dpkg/info/fleetfed.list
