---
# Sets operator_listing and operator_members for all hosts of the play. Before the first run, --check has no fleet to ask.
- name: Check the variables, unless a playbook of the collection has done so
  ansible.builtin.import_tasks: variables.yml
  when: operator_misspelled is undefined or operator_misspelled | length > 0

- name: List the members # noqa: run-once[task]
  fleetfed.fleet.operator:
    argv: [members]
  register: operator_listed
  changed_when: false
  check_mode: false
  run_once: true
  when: operator_has_fleet
