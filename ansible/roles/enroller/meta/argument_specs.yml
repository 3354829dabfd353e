---
argument_specs:
  main:
    short_description: Runs the enrollment service, which exchanges one-time tokens for device certificates
    options:
      enroller_id:
        type: str
        default: e-{{ inventory_hostname }}
        description: The identity's name.
      enroller_operator:
        type: str
        default: o-{{ inventory_hostname }}
        description: The identity with which it sends revocations to the coordinator. It has the role C(key-publisher).
      enroller_hosts:
        type: list
        elements: str
        default:
          - "{{ fleetfed_enrollment_url | urlsplit('hostname') }}"
        description: Names and addresses in its certificate; read by the role C(pki) from the inventory.
      enroller_port:
        type: int
        default: "{{ fleetfed_enrollment_url | urlsplit('port') or 8443 }}"
        description: The port to listen on.
      enroller_settings:
        type: dict
        default: {}
        description: Additional settings for C(enroll.toml), such as C(days) and C(limits).
      enroller_listed:
        type: bool
        default: false
        description: Whether to list every enrolled device in the broker's access list.
      enroller_broker_host:
        type: str
        default: "{{ fleetfed_broker_host }}"
        description: The broker's host name.
      enroller_broker_port:
        type: int
        default: "{{ fleetfed_broker_port | default(8883) }}"
        description: The broker's port.
      enroller_broker:
        type: dict
        default: {}
        description: >-
          Settings of the operator's C([broker]) that replace the variables C(fleetfed_broker_NAME) for this role, such as
          C(username) and C(password).
      enroller_publish:
        type: str
        default: ""
        description: >-
          The schedule for publishing revocations as trust metadata, in systemd's OnCalendar format, such as C(daily).
          Leave empty to disable it. The metadata is valid for 425 days. Once published, it must be renewed or rounds stop.
      enroller_metrics:
        type: str
        default: ""
        description: >-
          The metrics address, such as C(0.0.0.0:9467), with no TLS or password. Leave empty to disable metrics. Read
          by the role C(monitoring) from the inventory.
      enroller_memory:
        type: str
        default: 256M
        description: The memory limit.
