---
# Ansible ignores a misspelled variable. Without this, `gateway_upsteam` would move a site to the coordinator.
- name: Look for misspelled variables # noqa: run-once[task]
  vars:
    operator_hosts: "{{ ['hubs', 'coordinators', 'gateways', 'devices', 'monitoring'] | select('in', groups) | map('extract', groups) | flatten }}"
  ansible.builtin.set_fact:
    operator_misspelled: "{{ operator_hosts | fleetfed.fleet.misspelled_variables(hostvars) }}"
  run_once: true

- name: Stop at a misspelled variable # noqa: run-once[task]
  ansible.builtin.assert:
    that: operator_misspelled | length == 0
    fail_msg: "{{ operator_misspelled | join(' ') }} If a name is not meant for FleetFed, add it to the list fleetfed_allowed_variables."
    quiet: true
  run_once: true
