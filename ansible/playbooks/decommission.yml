---
# -e decommission=HOST: revokes the host's identities, then removes FleetFed from it if it is reachable.
# Take it out of the inventory afterward.
- name: Check the arguments
  hosts: localhost
  connection: local
  gather_facts: false
  tasks:
    - name: Check that a host is specified
      ansible.builtin.assert:
        that: decommission | default('') in groups['all']
        fail_msg: Pass -e decommission=HOST with a host from the inventory
        quiet: true

- name: Revoke its identities
  ansible.builtin.import_playbook: fleetfed.fleet.revoke
  vars:
    revoke: "{{ decommission_ids | default(decommission ~ ',d-' ~ decommission) }}"

- name: Remove FleetFed
  hosts: "{{ decommission | default('nobody') }}"
  become: true
  gather_facts: false
  ignore_unreachable: true
  tasks:
    - name: Remove services, state, settings and releases
      ansible.builtin.include_role:
        name: fleetfed.fleet.common
        tasks_from: remove
