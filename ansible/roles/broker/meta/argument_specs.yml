---
argument_specs:
  main:
    short_description: Runs Mosquitto with the fleet's certificates and access list
    options:
      broker_id:
        type: str
        default: b-{{ inventory_hostname }}
        description: The identity's name.
      broker_hosts:
        type: list
        elements: str
        default:
          - "{{ fleetfed_broker_host }}"
        description: Names and addresses in its certificate; read by the role C(pki) from the inventory.
      broker_address:
        type: str
        default: 0.0.0.0
        description: The listen address.
      broker_port:
        type: int
        default: "{{ fleetfed_broker_port | default(8883) }}"
        description: Its port.
      broker_listener:
        type: str
        choices:
          - site
          - cloud
        default: site
        description: The clients that it serves. Devices cannot connect to C(cloud).
      broker_sites:
        type: list
        elements: str
        default: []
        description: The sites on this broker, C(_) for the cloud's; empty for all.
      broker_limits:
        type: dict
        default: {}
        description: The C(limits) table in C(broker.toml).
      broker_memory:
        type: str
        default: 1G
        description: The memory limit.
      broker_files:
        type: path
        default: >-
          {{ '/var/lib/fleetfed-broker-files/current'
          if inventory_hostname in groups['enrollers'] | default([]) and broker_listener == 'site'
          else '/etc/fleetfed/broker/files' }}
        description: >-
          The directory with the CAs, revocation list and access list. On the enrollment service's host, the service keeps it
          up to date. On other hosts, it is a copy.
