---
# -e revoke=d-7,g-north: removes members from all rounds and brokers. It connects to no host by SSH.
- name: Check the configuration and the variables
  ansible.builtin.import_playbook: check.yml

- name: Revoke members
  hosts: hubs:coordinators:gateways:devices
  gather_facts: false
  roles: [fleetfed.fleet.operator]
  tasks:
    - name: Revoke # noqa: run-once[task]
      fleetfed.fleet.operator:
        argv: "{{ ['revoke'] + (['--check'] if ansible_check_mode else []) + revoke | split(',') }}"
      register: revoke_result
      check_mode: false
      run_once: true

    - name: Show the result # noqa: run-once[task]
      ansible.builtin.debug:
        msg: "{{ revoke_result.msg }}"
      run_once: true
