---
argument_specs:
  main:
    short_description: Runs the coordinator, or one of several that stand by for each other
    options:
      coordinator_model:
        type: str
        default: "digits"
        description: The first model. A built-in name, or a file on the control node.
      coordinator_task_models:
        type: dict
        description: More tasks by name, each with a model file next to its C(.card). The policy must allow it.
      coordinator_validation:
        type: str
        description: Examples on the control node that every version is evaluated on.
      coordinator_settings:
        type: dict
        description: Settings for C(coordinator.toml).
      coordinator_environment:
        type: dict
        description: Secret environment variables, such as C(PGPASSWORD) and C(AWS_SECRET_ACCESS_KEY).
      coordinator_metrics:
        type: str
        description: The metrics address, such as C(0.0.0.0:9464). It has no TLS or password.
      coordinator_unit:
        type: list
        elements: str
        description: Additional lines for the unit's C([Service]) section, such as C(MemoryMax=4G).
