---
# Run this once a year. It renews the trust metadata, and connects to no host by SSH.
- name: Check the configuration and the variables
  ansible.builtin.import_playbook: check.yml

- name: Renew the trust metadata
  hosts: hubs
  gather_facts: false
  roles: [fleetfed.fleet.operator]
  tasks:
    - name: Check what expires soon
      fleetfed.fleet.operator:
        argv: [keys, status]
      register: rotate_status
      changed_when: false
      failed_when: rotate_status.json.roles is undefined
      check_mode: false

    - name: Renew it, or list the keys that must run `fleetfed keys sign`
      fleetfed.fleet.operator:
        argv: [keys, renew-metadata]
      when: rotate_status.json.roles | selectattr('warning', 'search', 'keys renew-metadata') | length > 0

    - name: Publish it
      fleetfed.fleet.operator:
        argv: [keys, publish]
      changed_when: false
