---
- name: Remove the gateway's container, and its keys
  ansible.builtin.shell:
    cmd: |
      set -e
      unit=/etc/systemd/system/fleetfed-gateway-container.service
      [ ! -e $unit ] || systemctl disable --now fleetfed-gateway-container
      docker rm --force fleetfed-gateway
      docker volume rm --force fleetfed-gateway
      rm -rf $unit /var/lib/fleetfed/container
      rmdir --ignore-fail-on-non-empty /var/lib/fleetfed
      systemctl daemon-reload
      systemctl reset-failed 'fleetfed-gateway-container*'
    removes: /var/lib/fleetfed/container

- name: Purge the packages, and check that no keys remain
  ansible.builtin.shell:
    cmd: dpkg --purge fleetfed $(dpkg-query --show --showformat '${Package} ' 'fleetfed-*'); ! ls -d /var/lib/fleetfed/*/identity
  register: common_purged
  changed_when: "'Purging' in common_purged.stdout"
