---
argument_specs:
  main:
    short_description: Describes the operator on the control node, for the other roles
    options:
      operator_directory:
        type: str
        default: "~/.config/fleetfed"
        description: The absolute path of the directory with C(keys/) and C(operator.toml). Back it up.
      operator_init_arguments:
        type: list
        elements: str
        description: Additional arguments of C(fleetfed init), such as C(--root-keys=3/5).
      operator_broker:
        type: dict
        description: Settings of the operator's C([broker]) that differ from the hub's variables C(fleetfed_broker_NAME).
