---
# For install.yml.
common_architecture: "{{ common_dpkg.stdout_lines[0] }}"
common_states: "{{ common_dpkg.stdout_lines[1:] | map('split') }}"
common_present: "{{ common_states | rejectattr(0, 'in', ['not-installed', 'config-files']) | map('last') }}"
common_complete: "{{ common_states | selectattr(0, 'eq', 'installed') | map('last') }}"
common_parts: >-
  {{ ['runtime'] + (['server'] if group_names | intersect(['hubs', 'coordinators']) else [])
  + (['hub'] if 'hubs' in group_names and not hub_existing_broker | default('') else [])
  + (common_coordinator_extras if 'coordinators' in group_names else [])
  + (common_data_extras if group_names | intersect(['coordinators', 'devices']) and common_architecture != 'armhf' else []) }}
common_needed: "{{ common_parts | map('regex_replace', '^', 'fleetfed-') + ['fleetfed'] }}"
common_selected: >-
  {{ (common_needed + common_present) | unique if common_upgrade | default(false) else common_needed | reject('in', common_complete) }}

# For join.yml.
common_kind: "{{ common_service | replace('enroller', 'hub') }}"
common_record: "{{ common_recorded.content | default('') | b64decode | default('{}', true) | from_json }}"
common_replaced: "{{ inventory_hostname in lookup('ansible.builtin.vars', 'replace_' ~ common_kind, default='') | split(',') }}"
common_is_new: "{{ not common_record or (common_record.id != common_id if common_id is defined else common_replaced) }}"
common_path: "{{ operator_home }}/{{ common_file | default('') }}.invitation"
common_passwords: "{{ common_settings | fleetfed.fleet.password_files('/var/lib/fleetfed/config/') }}"
common_secrets: >-
  {{ common_passwords | combine({'/var/lib/fleetfed/config/' ~ common_service ~ '.env': lookup('ansible.builtin.template', 'environment.j2')}
     if common_variables | default({}) else {}) }}
