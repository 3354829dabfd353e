---
common_extras: >-
  {{ ['proxy'] + (['coordinator'] if group_names | intersect(['hubs', 'coordinators']) else [])
  + (['gateway'] if 'gateways' in group_names else []) + (['device'] if 'devices' in group_names else [])
  + (common_coordinator_extras if 'coordinators' in group_names else [])
  + (common_data_extras if group_names | intersect(['coordinators', 'devices']) else []) }}

# For join.yml.
common_kind: "{{ common_service | replace('enroller', 'hub') }}"
common_record: "{{ common_recorded.content | default('') | b64decode | default('{}', true) | from_json }}"
common_replaced: "{{ inventory_hostname in lookup('ansible.builtin.vars', 'replace_' ~ common_kind, default='') | split(',') }}"
common_is_new: "{{ not common_record or (common_record.id != common_id if common_id is defined else common_replaced) }}"
common_path: "{{ operator_home }}/{{ common_file | default('') }}.invitation"
common_passwords: "{{ common_settings | fleetfed.fleet.password_files('/etc/fleetfed/') }}"
common_secrets: >-
  {{ common_passwords | combine({'/etc/fleetfed/' ~ common_service ~ '.env': lookup('ansible.builtin.template', 'environment.j2')}
     if common_variables | default({}) else {}) }}
