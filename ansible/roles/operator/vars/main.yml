---
operator_home: "{{ operator_directory | expanduser }}"
# Every variable fleetfed_broker_NAME is the setting NAME of [broker].
operator_names: "{{ query('ansible.builtin.varnames', '^fleetfed_broker_.') }}"
operator_connection: "{{ dict(operator_names | map('replace', 'fleetfed_broker_', '') | zip(query('ansible.builtin.vars', *operator_names))) }}"
operator_device_id: d-{{ inventory_hostname | lower | regex_replace('^d-', '') | regex_replace('[^a-z0-9_-]', '-') }}
