---
hub_address: "{{ hostvars[inventory_hostname].ansible_host | default(inventory_hostname) }}"
hub_other_names: []
hub_port: 8443
hub_broker_port: 8883
hub_existing_broker: ""
hub_settings: {}
hub_broker_settings: {}
hub_metrics: ""
hub_unit: []
