---
argument_specs:
  main:
    short_description: Runs the gateway of a site, and optionally its broker
    options:
      gateway_site:
        type: str
        required: true
        description: The site that it serves.
      gateway_upstream:
        type: str
        description: The parent's site; by default the coordinator. List the parent's gateway first. After a change, the gateway gets a new identity.
      gateway_broker:
        type: str
        description: This host's name, as C(HOST[:PORT]), to give the site its own broker. After a change, the gateway gets a new identity.
      gateway_image:
        type: str
        description: A container image to run in place of the package, such as C(fleetfed/gateway:0.6.0). The host needs Docker.
      gateway_settings:
        type: dict
        description: Settings for C(gateway.toml).
      gateway_broker_settings:
        type: dict
        description: Settings for C(mosquitto.toml).
      gateway_metrics:
        type: str
        description: The metrics address, such as C(0.0.0.0:9465). It has no TLS or password.
      gateway_unit:
        type: list
        elements: str
        description: Additional lines for the unit's C([Service]) section, such as C(MemoryMax=4G).
