---
# -e revoke=d-7,g-north: removes members from all rounds and brokers. It connects to no host by SSH.
- name: Check Ansible's configuration
  ansible.builtin.import_playbook: check_facts.yml

- name: Revoke members
  hosts: hubs
  gather_facts: false
  roles: [fleetfed.fleet.operator]
  tasks:
    - name: Revoke
      fleetfed.fleet.operator:
        argv: "{{ ['revoke'] + revoke | split(',') }}"
