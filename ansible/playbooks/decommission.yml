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

    - name: Check that the host has no state that the fleet needs
      ansible.builtin.assert:
        that: >-
          decommission not in groups['coordinators'] | default([]) + groups['enrollers'] | default([])
          or decommission_backed_up | default(false) | bool
        fail_msg: >-
          {{ decommission }} runs a coordinator or an enrollment service, whose database would be deleted.
          Back it up, then pass -e decommission_backed_up=true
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
