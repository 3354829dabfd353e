---
# Applies device_site, also for a device that is off.
- name: Compare the inventory with the fleet
  ansible.builtin.import_tasks: compare.yml

- name: Show the move
  ansible.builtin.debug:
    msg: "{{ device_difference.move }}"
  changed_when: true
  when: device_difference.move != ''

- name: Move the device
  fleetfed.fleet.operator:
    argv: [move, --site, "{{ device_site }}", "{{ device_difference.id }}"]
  throttle: 1
  when: device_difference.move != ''
