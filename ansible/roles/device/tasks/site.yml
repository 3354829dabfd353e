---
# A device learns of a move from the hub, so it can lag behind the fleet. The status is read as the device's account,
# which could put a symlink there.
- name: Wait until the device is at its site
  ansible.builtin.command:
    argv:
      - runuser
      - --user=fleetfed-device
      - --
      - timeout
      - "{{ common_start_seconds }}"
      - sh
      - -c
      - until grep -qF "$1" "$(ls -t "$0"/status.json "$0"/tasks/*/status.json 2>/dev/null | head -n 1)"; do echo waiting; sleep 2; done
      - "{{ device_home }}/state"
      - '"site":"{{ device_site }}"'
  register: device_arrived
  changed_when: false
  failed_when: false

- name: Check that it has arrived
  ansible.builtin.assert:
    that: device_arrived.rc | default(1) == 0
    fail_msg: >-
      {{ device_difference.id }} is not at the site {{ device_site }} after {{ common_start_seconds }} s. Check that {{ inventory_hostname }} can reach
      the hub, and run the playbook fleetfed.fleet.site again.
    quiet: true

- name: Wait until it is connected there
  ansible.builtin.command:
    argv: [/usr/bin/fleetfed, join, --only, device, --timeout, "{{ common_start_seconds }}"]
  changed_when: false
  when: device_arrived.stdout != ''
