---
# Imported by the other playbooks. Some devices are always off, so only a missing server or host to replace fails the run.
- name: List the hosts that were not reached
  hosts: "{{ groups.fleetfed_unreached | default('!all') }}"
  gather_facts: false
  tasks:
    - name: List them # noqa: run-once[task]
      vars:
        report_needed: "{{ query('ansible.builtin.inventory_hostnames', 'hubs:coordinators:gateways') + replace_device | default('') | split(',') }}"
      ansible.builtin.debug:
        msg: "Not reached. Run this playbook again later with --limit {{ ansible_play_hosts | sort | join(',') }}"
      failed_when: ansible_play_hosts | intersect(report_needed) | length > 0
      run_once: true
