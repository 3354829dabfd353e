---
# This comes first, because the next task records the addresses.
- name: Check the addresses of a new hub
  ansible.builtin.include_role:
    name: fleetfed.fleet.common
    tasks_from: address
  loop: "{{ hub_own_addresses[:1] if hub_existing_broker else hub_own_addresses }}"
  loop_control:
    loop_var: common_address
    label: "{{ common_address.port }}"
  when: not operator_has_fleet or inventory_hostname in replace_hub | default('') | split(',')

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
    common_note: >-
      Members keep calling the former name and ports. The former hub is not revoked: if it may be stolen, revoke its enroller and its
      broker, which `fleetfed members` lists.
    common_settings: >-
      {{ {'enroller': hub_enroller | combine(hub_settings, recursive=true)} | combine({} if hub_existing_broker else {'broker': hub_broker_settings}) }}
    common_unit: "{{ hub_unit }}"
