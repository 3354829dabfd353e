---
# Upgrades servers and then devices, in batches. A host on which the new release is worse rolls back, and the upgrade stops.
- name: Find the hosts that answer
  ansible.builtin.import_playbook: reach.yml

- name: Upgrade the hub and the coordinator
  hosts: hubs:coordinators:&fleetfed_reached
  become: true
  gather_facts: false
  serial: 1
  tasks: &upgrade
    - name: Upgrade
      ansible.builtin.import_role:
        name: fleetfed.fleet.common
        tasks_from: install
      vars:
        common_upgrade: true

- name: Upgrade the gateways
  hosts: gateways:!hubs:!coordinators:&fleetfed_reached
  become: true
  gather_facts: false
  serial: "{{ upgrade_gateway_batches | default([1, '25%']) }}"
  max_fail_percentage: 0
  tasks: *upgrade

- name: Upgrade the devices
  hosts: devices:!gateways:!hubs:!coordinators:&fleetfed_reached
  become: true
  gather_facts: false
  serial: "{{ upgrade_device_batches | default([1, '5%', '25%']) }}"
  max_fail_percentage: "{{ upgrade_max_fail_percentage | default(0) }}"
  tasks: *upgrade

- name: List the hosts that were not reached
  ansible.builtin.import_playbook: report.yml
