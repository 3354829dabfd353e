---
- name: Compare the inventory with the fleet
  ansible.builtin.import_tasks: compare.yml

- name: Join as a gateway
  ansible.builtin.import_role:
    name: fleetfed.fleet.common
    tasks_from: join
  vars:
    common_service: gateway
    common_image: "{{ gateway_image }}"
    common_invite: >-
      {{ ['gateway', '--site', gateway_site, '--upstream', gateway_upstream or '_', '--broker', gateway_broker]
         + (['--replace'] if common_replaced or common_change else []) }}
    # An unused invitation for another site must not be taken for this one.
    common_file: g-{{ gateway_site }}.{{ inventory_hostname }}
    common_site: "{{ gateway_site }}"
    common_current_id: "{{ gateway_difference.id }}"
    common_change: "{{ gateway_difference.change }}"
    common_revoked: "{{ gateway_difference.identities }}"
    common_addresses: "{{ [gateway_own_address] if gateway_broker else [] }}"
    # A revoked host must not get new keys by deleting its old ones.
    common_is_first: "{{ (operator_home ~ '/keys/identities/g-' ~ gateway_site) is not exists }}"
    common_settings: >-
      {{ gateway_base | combine(gateway_own_broker if gateway_broker else gateway_shared_broker, {'gateway': gateway_settings}, recursive=true) }}
    common_unit: "{{ gateway_unit }}"
