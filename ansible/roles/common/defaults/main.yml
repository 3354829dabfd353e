---
common_packages: dist
common_coordinator_extras: []
common_data_extras: []
common_environment: {}
common_minimum_free_mb: 1024
common_require_ntp: true
common_one_host: false
common_behind_nat: false
common_start_seconds: 180
common_soak_seconds: 10
