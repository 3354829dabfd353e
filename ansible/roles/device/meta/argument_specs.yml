---
argument_specs:
  main:
    short_description: Runs a device, which generates its own keys and enrolls itself with a one-time token
    options:
      device_id:
        type: str
        default: "{{ inventory_hostname if inventory_hostname is match('^d-') else 'd-' ~ inventory_hostname }}"
        description: The device id in its token. It must start with C(d-).
      device_site:
        type: str
        required: true
        description: The site that it belongs to.
      device_owner:
        type: str
        required: true
        description: Person or organization responsible for it.
      device_enrollment_url:
        type: str
        default: "{{ fleetfed_enrollment_url }}"
        description: The enrollment service's URL.
      device_token:
        type: str
        default: ""
        description: An existing token from the vault. By default, one is created if the device has no identity.
      device_token_lifetime:
        type: str
        default: 12h
        description: How long a newly created token is valid.
      device_hardware:
        type: str
        default: ""
        description: Name of the hardware; by default a hash of C(/etc/machine-id).
      device_broker_host:
        type: str
        default: "{{ fleetfed_broker_host }}"
        description: The site broker's host name.
      device_broker_port:
        type: int
        default: "{{ fleetfed_broker_port | default(8883) }}"
        description: The broker's port.
      device_broker:
        type: dict
        default: {}
        description: >-
          Settings of C([broker]) that replace the variables C(fleetfed_broker_NAME) for this role, such as
          C(username) and C(password).
      device_data:
        type: str
        default: ""
        description: An C(.npz) on the control node with the examples. Leave empty if O(device_settings) names a sensor or a file.
      device_task_data:
        type: dict
        default: {}
        description: The named tasks that the device joins, each with an C(.npz) of examples on the control node.
      device_settings:
        type: dict
        default: {}
        description: Additional settings for C(device.toml), such as C(data), C(labels), C(policy) and C(consent).
      device_accelerators:
        type: list
        elements: str
        default: []
        description: Device nodes that the service may use, in C(DeviceAllow) format, such as C(/dev/apex_0 rw).
      device_readers:
        type: list
        elements: str
        default: []
        description: Accounts on the host that may read the released model in C(/var/lib/fleetfed/release).
      device_application:
        type: str
        default: ""
        description: A systemd unit to reload or restart after each release, such as C(vision.service).
      device_memory:
        type: str
        default: 768M
        description: >-
          The memory limit for the device and its training process together. Allow 256 MiB more than C(data.max_mib), and more
          for a model of several million weights.
