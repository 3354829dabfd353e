---
coordinator_id: coordinator
coordinator_broker_host: "{{ fleetfed_broker_host }}"
coordinator_broker_port: "{{ fleetfed_broker_port | default(8883) }}"
coordinator_broker: {}
coordinator_model: ""
coordinator_task_models: {}
coordinator_validation: ""
coordinator_settings: {}
coordinator_database_password: ""
coordinator_standby: false
coordinator_metrics: ""
coordinator_memory: 2G
