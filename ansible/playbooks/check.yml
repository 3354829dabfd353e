---
# Imported first by the other playbooks.
- name: Check the configuration and the variables
  hosts: all
  gather_facts: false
  any_errors_fatal: true
  tasks:
    # By default, Ansible lets a host's facts override the inventory's variables. A compromised host could then choose
    # which identity a run replaces, and which of the control node's files it gets.
    - name: Check that no host can override the inventory # noqa: run-once[task]
      ansible.builtin.assert:
        that: not lookup('ansible.builtin.config', 'INJECT_FACTS_AS_VARS')
        fail_msg: >-
          Ansible lets a host's facts override the inventory, so a compromised host could obtain the fleet's keys.
          Run `export ANSIBLE_INJECT_FACT_VARS=false`, or set inject_facts_as_vars = false in ansible.cfg.
        quiet: true
      run_once: true

    - name: Check the variables
      ansible.builtin.import_role:
        name: fleetfed.fleet.operator
        tasks_from: variables
