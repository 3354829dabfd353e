---
# Upgrades the coordinator, gateways and devices in order, in batches. A host that fails to start is rolled back,
# and the upgrade stops. To return to an installed release: -e common_release=0.1.0
- name: Upgrade the authority's own copy
  hosts: "{{ (groups['authority'] | default([])) or ['localhost'] }}"
  gather_facts: false
  tasks:
    - name: Install FleetFed for the authority
      ansible.builtin.include_role:
        name: fleetfed.fleet.pki
        tasks_from: software

- name: Upgrade the cloud
  hosts: enrollers:coordinators
  become: true
  any_errors_fatal: true
  serial: 1
  tasks:
    - name: Upgrade
      ansible.builtin.include_role:
        name: fleetfed.fleet.common
        tasks_from: upgrade

- name: Update the brokers' access lists for the new release
  hosts: brokers
  become: true
  gather_facts: false
  tasks:
    - name: Copy settings and lists
      ansible.builtin.include_role:
        name: fleetfed.fleet.broker
        tasks_from: follow

- name: Upgrade the gateways
  hosts: gateways:!enrollers:!coordinators
  become: true
  serial: "{{ upgrade_gateway_batches | default([1, '25%']) }}"
  max_fail_percentage: 0
  tasks:
    - name: Upgrade
      ansible.builtin.include_role:
        name: fleetfed.fleet.common
        tasks_from: upgrade

- name: Upgrade the devices
  hosts: devices:!gateways:!enrollers:!coordinators
  become: true
  serial: "{{ upgrade_device_batches | default([1, '5%', '25%']) }}"
  max_fail_percentage: "{{ upgrade_max_fail_percentage | default(0) }}"
  tasks:
    - name: Upgrade
      ansible.builtin.include_role:
        name: fleetfed.fleet.common
        tasks_from: upgrade
