---
argument_specs:
  main:
    short_description: Creates the fleet, and runs its enrollment service and broker
    options:
      hub_address:
        type: str
        description: The name by which members and the control node reach the hub. By default, the one that SSH uses.
      hub_other_names:
        type: list
        elements: str
        description: More names and addresses for its certificates.
      hub_port:
        type: int
        default: 8443
        description: The enrollment service's port.
      hub_broker_port:
        type: int
        default: 8883
        description: The broker's port.
      hub_existing_broker:
        type: str
        description: The host name of an existing broker. The hub then runs none.
      hub_settings:
        type: dict
        description: Settings for C(enroll.toml).
      hub_broker_settings:
        type: dict
        description: Settings for C(mosquitto.toml).
      hub_metrics:
        type: str
        description: The metrics address, such as C(0.0.0.0:9467). It has no TLS or password.
      hub_unit:
        type: list
        elements: str
        description: Additional lines for the unit's C([Service]) section, such as C(MemoryMax=4G).
