---
- name: Check the inventory
  vars:
    hub_fleet: "{{ lookup('ansible.builtin.file', operator_home ~ '/keys/fleet.toml') if (operator_home ~ '/keys/fleet.toml') is file else '' }}"
  ansible.builtin.assert:
    that: item.ok
    fail_msg: "{{ item.problem }}"
    quiet: true
  loop:
    - ok: "{{ groups.hubs | length == 1 and groups.coordinators | default([]) | length > 0 }}"
      problem: The group hubs needs exactly one host, and the group coordinators at least one.
    - ok: "{{ not hub_fleet or (hub_fleet | fleetfed.fleet.from_toml).fleet == fleetfed_fleet }}"
      problem: "{{ operator_home }} belongs to another fleet than {{ fleetfed_fleet }}. Set operator_directory."
    - ok: "{{ hub_fleet != '' or groups.coordinators | default([]) is subset(groups.fleetfed_reached | default(groups.all)) }}"
      problem: The first run must reach the coordinators, or their private keys would stay on the control node.
  loop_control:
    label: inventory

- name: Check that the hub keeps its addresses
  vars:
    hub_wanted: {address: "{{ hub_address }}", port: "{{ hub_port }}", broker: "{{ hub_existing_broker }}", broker_port: "{{ hub_broker_port }}"}
  ansible.builtin.assert:
    that: not hub_wanted | fleetfed.fleet.hub_problem(operator_network)
    fail_msg: "{{ hub_wanted | fleetfed.fleet.hub_problem(operator_network) }}"
    quiet: true
  when: operator_has_fleet and inventory_hostname not in replace_hub | default('') | split(',')

- name: Check that a new hub keeps the name that the members call
  vars:
    hub_former: "{{ operator_network.hub | urlsplit('hostname') }}"
  ansible.builtin.assert:
    that: hub_former in ([hub_address] + hub_other_names) | map('fleetfed.fleet.split_address') | map('first') | map('lower')
    fail_msg: >-
      The members call the hub as {{ hub_former }}, and would reject a certificate without that name. Correct hub_address, or add
      {{ hub_former }} to hub_other_names.
    quiet: true
  when: operator_has_fleet and inventory_hostname in replace_hub | default('') | split(',')

- name: Create the operator's directory
  ansible.builtin.file:
    path: "{{ operator_home }}"
    state: directory
    mode: "0700"

- name: Create the fleet
  vars:
    hub_model: "{{ hostvars[groups.coordinators[0]].coordinator_model | default('digits') }}"
  fleetfed.fleet.operator:
    argv: >-
      {{ ['init', fleetfed_fleet, '--dir', '.', '--site', '', '--model', hub_model | realpath if hub_model is file else hub_model]
         + (['--minimum-cohort', fleetfed_policy.minimum_cohort] if fleetfed_policy.minimum_cohort is defined else [])
         + (['--allow-plain'] if 'plain' in fleetfed_policy.modes | default([]) else []) + hub_arguments + operator_init_arguments }}
    creates: "{{ operator_home }}/operator.toml"

- name: Write the operator's settings and passwords
  vars:
    hub_files: >-
      {{ hub_operator | fleetfed.fleet.password_files('') | combine({'operator.toml': hub_operator | fleetfed.fleet.to_toml('')}) }}
  ansible.builtin.copy:
    content: "{{ hub_files[item] }}"
    dest: "{{ operator_home }}/{{ item }}"
    mode: "0600"
  loop: "{{ hub_files | list }}"
  no_log: true
  diff: false
