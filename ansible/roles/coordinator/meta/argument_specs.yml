---
argument_specs:
  main:
    short_description: Runs the coordinator
    options:
      coordinator_id:
        type: str
        default: coordinator
        description: The identity's name; C(coordinator) is the one that the authority creates first.
      coordinator_broker_host:
        type: str
        default: "{{ fleetfed_broker_host }}"
        description: The broker's host name.
      coordinator_broker_port:
        type: int
        default: "{{ fleetfed_broker_port | default(8883) }}"
        description: The broker's port.
      coordinator_broker:
        type: dict
        default: {}
        description: >-
          Settings of C([broker]) that replace the variables C(fleetfed_broker_NAME) for this role, such as
          C(username) and C(password).
      coordinator_model:
        type: str
        default: ""
        description: The initial model, a C(.tflite) file and its C(.card) on the control node. Defaults to the built-in digits model.
      coordinator_task_models:
        type: dict
        default: {}
        description: More tasks by name, each with its initial model as in O(coordinator_model). The policy must allow it.
      coordinator_validation:
        type: str
        default: ""
        description: An C(.npz) on the control node that every version is evaluated on.
      coordinator_settings:
        type: dict
        default: {}
        description: Additional settings for C(coordinator.toml), such as C(rounds).
      coordinator_database_password:
        type: str
        default: ""
        description: >-
          Written to C(/etc/fleetfed/pgpass) if you use PostgreSQL. Keep it in the vault. The URL in
          O(coordinator_settings) names that file with C(?passfile=).
      coordinator_standby:
        type: bool
        default: false
        description: >-
          Wait while another host's coordinator is active. Set it for all hosts of the group. It needs
          C(storage.database) and C(storage.blobs) in O(coordinator_settings).
      coordinator_metrics:
        type: str
        default: ""
        description: >-
          The metrics address, such as C(0.0.0.0:9464), with no TLS or password. Leave empty to disable metrics. Read
          by the role C(monitoring) from the inventory.
      coordinator_memory:
        type: str
        default: 2G
        description: The memory limit.
