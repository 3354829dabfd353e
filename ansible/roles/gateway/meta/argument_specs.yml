---
argument_specs:
  main:
    short_description: Runs the gateway of a site
    options:
      gateway_id:
        type: str
        default: "{{ inventory_hostname }}"
        description: The identity's name; read by the role C(pki) from the inventory.
      gateway_site:
        type: str
        required: true
        description: The site that it serves; read by the role C(pki) from the inventory.
      gateway_upstream:
        type: str
        default: _
        description: The upstream site; C(_) for the coordinator's.
      gateway_broker_host:
        type: str
        default: "{{ fleetfed_broker_host }}"
        description: The site broker's host name.
      gateway_broker_port:
        type: int
        default: "{{ fleetfed_broker_port | default(8883) }}"
        description: The broker's port.
      gateway_broker:
        type: dict
        default: {}
        description: >-
          Settings of C([broker]) that replace the variables C(fleetfed_broker_NAME) for this role, such as
          C(username) and C(password).
      gateway_upstream_broker:
        type: dict
        default: {}
        description: The same for the upstream broker, with at least C(host); empty if one broker carries both sites.
      gateway_settings:
        type: dict
        default: {}
        description: Additional settings for C(gateway.toml).
      gateway_metrics:
        type: str
        default: ""
        description: >-
          The metrics address, such as C(0.0.0.0:9465), with no TLS or password. Leave empty to disable metrics. Read
          by the role C(monitoring) from the inventory.
      gateway_memory:
        type: str
        default: 1G
        description: The memory limit.
