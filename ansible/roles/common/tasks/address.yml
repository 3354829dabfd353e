---
# Checks the address of a service that is about to get a new identity. The filter address_problem describes common_address.
- name: Look up the address and its port
  fleetfed.fleet.inspect_address:
    host: "{{ common_address.host }}"
    port: "{{ common_address.port }}"
  register: common_inspected

- name: Check that the host can serve at the address
  vars:
    common_problem: "{{ common_inspected | fleetfed.fleet.address_problem(common_address) }}"
  ansible.builtin.assert:
    that: common_problem == ''
    fail_msg: "{{ inventory_hostname }}: {{ common_problem }} No identity has been replaced."
    quiet: true

- name: Warn of an address that may be another machine's
  ansible.builtin.debug:
    msg: >-
      Warning: {{ common_address.host }} is {{ common_inspected.addresses | join(', ') }}, which {{ inventory_hostname }} does not have.
      Members reach it only if a router forwards the port.
  when: not common_inspected.is_local and not common_behind_nat | bool
