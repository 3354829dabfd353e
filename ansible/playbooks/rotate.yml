---
# Run this once a year. It renews the trust metadata and the limited certificates that expire within 60 days.
# -e rotate=g-north replaces the keys of gateways, brokers or operators. Use their original ids, separated by commas.
# To replace a device's keys, revoke and re-enroll it.
- name: Write new lists and identities
  hosts: "{{ (groups['authority'] | default([])) or ['localhost'] }}"
  gather_facts: false
  tasks:
    - name: Rotate
      ansible.builtin.include_role:
        name: fleetfed.fleet.pki
        tasks_from: rotate
      vars:
        pki_rotated: "{{ (rotate | default('')) | split(',') | select | list }}"

- name: Update the enrollment service
  hosts: enrollers
  become: true
  gather_facts: false
  tasks:
    - name: Copy the authority's public files
      ansible.builtin.include_role:
        name: fleetfed.fleet.enroller
        tasks_from: follow

- name: Update the brokers
  hosts: brokers
  become: true
  gather_facts: false
  force_handlers: true
  pre_tasks: &prepared
    - name: Locate the releases
      ansible.builtin.include_role:
        name: fleetfed.fleet.common
        tasks_from: place
        public: true
  roles:
    - role: fleetfed.fleet.broker

- name: Copy the coordinator's keys
  hosts: coordinators
  become: true
  gather_facts: false
  force_handlers: true
  pre_tasks: *prepared
  roles:
    - role: fleetfed.fleet.coordinator

- name: Copy new identities to the gateways
  hosts: gateways
  become: true
  gather_facts: false
  force_handlers: true
  pre_tasks: *prepared
  roles:
    - role: fleetfed.fleet.gateway

- name: Publish trust metadata
  hosts: "{{ (groups['authority'] | default([])) or ['localhost'] }}"
  gather_facts: false
  tasks:
    - name: Send it to the coordinator
      ansible.builtin.include_role:
        name: fleetfed.fleet.pki
        tasks_from: publish

    - name: Check that the trust metadata was renewed
      ansible.builtin.assert:
        that: pki_renewal.rc | default(0) == 0
        fail_msg: >-
          The trust metadata was not renewed. Have its key holders sign (docs/how-to/members.md), then rerun
          this playbook. {{ pki_renewal.stdout | default('') }} {{ pki_renewal.stderr | default('') }}
        quiet: true

    - name: Check that the fleet rejects the replaced identities
      ansible.builtin.assert:
        that: pki_replaced.rc | default(0) == 0
        fail_msg: "The revocation is not complete. {{ pki_replaced.stdout | default('') }}"
        quiet: true
