---
# Applies device_site. It connects to no host, so it takes no ID from one, and it also moves a device that is off.
- name: List the members
  ansible.builtin.import_role:
    name: fleetfed.fleet.operator
    tasks_from: members

- name: Find the host of each ID, and the sites # noqa: run-once[task]
  ansible.builtin.set_fact:
    device_hosts: "{{ groups.devices | fleetfed.fleet.hosts_by_device_id(hostvars) }}"
    device_sites: "{{ groups.gateways | default([]) | map('extract', hostvars) | map(attribute='gateway_site', default='') }}"
  run_once: true

- name: Compare the device with the inventory
  ansible.builtin.debug:
    msg: "{{ device_difference.problem or device_difference.change }}"
  changed_when: device_difference.change != ''
  failed_when: device_difference.problem != ''
  when: device_difference.values() | select | length > 0

- name: Move the device
  fleetfed.fleet.operator:
    argv: [move, --site, "{{ device_site }}", "{{ device_id }}"]
  throttle: 1
  when: device_difference.change != ''
