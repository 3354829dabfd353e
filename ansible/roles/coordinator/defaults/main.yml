---
coordinator_model: "digits"
coordinator_task_models: {}
coordinator_validation: ""
coordinator_settings: {}
coordinator_environment: {}
coordinator_metrics: ""
coordinator_unit: []
