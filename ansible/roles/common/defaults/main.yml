---
common_source: ""
common_wheel: ""
common_release: ""
common_prefix: /opt/fleetfed
common_owner: root
common_extras: >-
  {{ (['coordinator'] if group_names | intersect(['coordinators', 'enrollers']) else [])
  + (['gateway'] if 'gateways' in group_names else []) + (['device'] if 'devices' in group_names else [])
  + (['postgres', 'privacy', 's3'] if 'coordinators' in group_names else [])
  + (['audio', 'images', 'parquet'] if group_names | intersect(['coordinators', 'devices'])
  and ansible_facts.architecture | default('') != 'armv7l' else []) }}
common_python: python3
common_constraints: constraints.txt
common_pip_arguments: []
common_pip_cache: true
common_build_directory: "{{ lookup('ansible.builtin.env', 'HOME') }}/.cache/fleetfed"
common_keep: 2
common_packages:
  - ca-certificates
  - python3
  - python3-venv
common_minimum_debian: 12
common_minimum_systemd: 250
common_minimum_python: "3.11"
common_minimum_free_mb: 1024
common_clock_tolerance: 30
common_require_ntp: true
common_start_seconds: 180
common_soak_seconds: 10
