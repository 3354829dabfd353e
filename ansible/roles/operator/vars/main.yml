---
operator_home: "{{ operator_directory | expanduser }}"
# Every variable fleetfed_broker_NAME is the setting NAME of [broker].
operator_names: "{{ query('ansible.builtin.varnames', '^fleetfed_broker_.') }}"
operator_connection: "{{ dict(operator_names | map('replace', 'fleetfed_broker_', '') | zip(query('ansible.builtin.vars', *operator_names))) }}"
operator_device_id: "{{ inventory_hostname | fleetfed.fleet.device_id }}"
operator_has_fleet: "{{ (operator_home ~ '/operator.toml') is file }}"
operator_network: "{{ lookup('ansible.builtin.file', operator_home ~ '/keys/network.toml') | fleetfed.fleet.from_toml if operator_has_fleet else {} }}"
# After members.yml.
operator_listing: "{{ operator_listed.json if operator_has_fleet else {'members': [], 'device_ids': {'revoked': [], 'invited': [], 'unused': []}} }}"
operator_members: "{{ operator_listing.members }}"
