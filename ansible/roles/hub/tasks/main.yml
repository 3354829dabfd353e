---
- name: Create the fleet on the control node
  ansible.builtin.import_tasks: init.yml
  delegate_to: localhost
  vars:
    ansible_become: false

- name: Join as the hub
  ansible.builtin.import_role:
    name: fleetfed.fleet.common
    tasks_from: join
  vars:
    common_service: enroller
    common_invite: "{{ ['hub'] + hub_arguments }}"
    common_file: hub
    common_settings: >-
      {{ {'enroller': hub_enroller | combine(hub_settings, recursive=true)} | combine({} if hub_existing_broker else {'broker': hub_broker_settings}) }}
    common_unit: "{{ hub_unit }}"
