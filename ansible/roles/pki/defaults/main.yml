---
pki_host: "{{ groups['authority'][0] if groups['authority'] | default([]) else 'localhost' }}"
pki_directory: "{{ lookup('ansible.builtin.env', 'HOME') }}/.local/share/fleetfed/{{ fleetfed_fleet }}"
pki_software: "{{ pki_directory }}/software"
pki_python: "{{ ansible_playbook_python if pki_host == 'localhost' else 'python3' }}"
pki_fleet: "{{ fleetfed_fleet }}"
pki_root_keys: 2/3
pki_targets_keys: 2/3
pki_policy: "{{ fleetfed_policy | default({}) }}"
pki_model: "{{ hostvars[groups['coordinators'][0]].coordinator_model | default('') }}"
pki_allow_shared_host: false
pki_days: 36500
pki_broker_host: "{{ fleetfed_broker_host }}"
pki_broker_port: "{{ fleetfed_broker_port | default(8883) }}"
pki_broker: {}
