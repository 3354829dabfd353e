---
- name: Purge the packages, and check that no keys remain
  ansible.builtin.shell:
    cmd: dpkg --purge fleetfed $(dpkg-query --show --showformat '${Package} ' 'fleetfed-*'); ! ls -d /var/lib/fleetfed/*/identity
  register: common_purged
  changed_when: "'Purging' in common_purged.stdout"
