---
- name: List the members
  ansible.builtin.import_role:
    name: fleetfed.fleet.operator
    tasks_from: members
  when: replace_coordinator | default('') != ''

- name: Join as the coordinator
  ansible.builtin.import_role:
    name: fleetfed.fleet.common
    tasks_from: join
  vars:
    common_service: coordinator
    common_invite: [coordinator, --replace, --model, "{{ coordinator_model | realpath if coordinator_model is file else coordinator_model }}"]
    common_file: coordinator
    common_revoked: "{{ operator_members | selectattr('role', 'eq', 'coordinator') | rejectattr('revoked') | map(attribute='id') }}"
    common_peers: "{{ groups.coordinators }}"
    common_options: ["{{ '--standby' if groups.coordinators | length > 1 else '--no-standby' }}"]
    common_inputs: "{{ [['', coordinator_validation]] + coordinator_task_models.items() | list + coordinator_task_models | zip(coordinator_cards) }}"
    common_settings:
      coordinator: >-
        {{ coordinator_base | combine(coordinator_task_models | fleetfed.fleet.task_settings('coordinator', 'model', 'file'),
           coordinator_settings, recursive=true) }}
    common_unit: "{{ coordinator_unit + (['EnvironmentFile=/var/lib/fleetfed/config/coordinator.env'] if coordinator_environment else []) }}"
    common_variables: "{{ coordinator_environment }}"
