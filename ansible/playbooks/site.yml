---
# Sets up a fleet on bare Debian. A second run changes nothing.
# Use `upgrade` to change a running fleet's release, because this playbook updates all hosts at once.
- name: Create the authority and issue identities
  hosts: "{{ (groups['authority'] | default([])) or ['localhost'] }}"
  gather_facts: false
  roles:
    - role: fleetfed.fleet.pki

- name: Prepare all hosts in parallel
  hosts: enrollers:brokers:coordinators:gateways:devices:monitoring
  become: true
  roles:
    - role: fleetfed.fleet.common

- name: Run the enrollment service
  hosts: enrollers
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
    - role: fleetfed.fleet.enroller

- name: Run the brokers
  hosts: brokers
  become: true
  gather_facts: false
  force_handlers: true
  pre_tasks: *prepared
  roles:
    - role: fleetfed.fleet.broker

- name: Run the coordinator
  hosts: coordinators
  become: true
  gather_facts: false
  force_handlers: true
  pre_tasks: *prepared
  roles:
    - role: fleetfed.fleet.coordinator

- name: Run the gateways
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

- name: Enroll and run the devices
  hosts: devices
  become: true
  gather_facts: false
  force_handlers: true
  pre_tasks: *prepared
  roles:
    - role: fleetfed.fleet.device

- name: Set up monitoring
  hosts: monitoring
  become: true
  gather_facts: false
  pre_tasks: *prepared
  roles:
    - role: fleetfed.fleet.monitoring
