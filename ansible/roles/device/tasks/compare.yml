---
# Sets device_difference. It connects to no host, so it takes no ID from one.
- name: List the members
  ansible.builtin.import_role:
    name: fleetfed.fleet.operator
    tasks_from: members

- name: Find the host of each ID, and the sites # noqa: run-once[task]
  ansible.builtin.set_fact:
    device_hosts: "{{ groups.devices | fleetfed.fleet.hosts_by_device_id(hostvars) }}"
    device_declared_sites: "{{ groups.gateways | default([]) | map('extract', hostvars) | map(attribute='gateway_site', default='') }}"
  run_once: true

- name: Compare the device with the inventory
  vars:
    device_wanted:
      host: "{{ inventory_hostname }}"
      id: "{{ device_id }}"
      site: "{{ device_site }}"
      owner: "{{ device_owner }}"
      replace: "{{ device_is_replaced }}"
  ansible.builtin.set_fact:
    device_difference: >-
      {{ device_wanted | fleetfed.fleet.device_difference(operator_listing, device_hosts[device_id] | default([]), device_declared_sites) }}

- name: Check the count of spent rounds
  ansible.builtin.assert:
    that: device_spent is match('([0-9]+|all)$')
    fail_msg: replace_device_spent is {{ device_spent }}. Expected a number of DP rounds.
    quiet: true
  when: replace_device_spent is defined

- name: Stop at a difference that cannot be applied
  ansible.builtin.fail:
    msg: "{{ device_difference.problem }}"
  when: device_difference.problem != ''
