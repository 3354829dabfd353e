---
# Imported by the other playbooks. Only hosts that answer get into a batch, so one that is off stops nobody.
- name: Check the configuration and the variables
  ansible.builtin.import_playbook: check.yml

- name: Find the hosts that answer
  hosts: hubs:coordinators:gateways:devices:monitoring
  gather_facts: false
  tasks:
    - name: Gather facts
      ansible.builtin.setup:
        gather_subset: ["!all", "!min", distribution, platform, service_mgr]
      register: reach_facts
      ignore_unreachable: true

    - name: Group the hosts
      ansible.builtin.group_by:
        key: fleetfed_{{ 'unreached' if reach_facts is unreachable else 'reached' }}
      changed_when: false
