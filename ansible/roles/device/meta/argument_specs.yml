---
argument_specs:
  main:
    short_description: Runs a device, which generates its own keys
    options:
      device_id:
        type: str
        description: Its first ID; by default C(d-) and the host's name, with hyphens for dots. Set it to keep the identity of a renamed host.
      device_site:
        type: str
        description: Its site; by default the only one. The playbook C(site) moves the device after a change.
      device_owner:
        type: str
        description: The person or organization responsible for it; by default the site.
      device_join_arguments:
        type: list
        elements: str
        description: Additional arguments of C(fleetfed join) for a new identity, such as C(--tpm) or C(--hardware=NAME).
      device_data:
        type: str
        description: Examples on the control node. Leave empty if O(device_settings) names a sensor or a file.
      device_task_data:
        type: dict
        description: The named tasks that it joins, each with examples on the control node.
      device_settings:
        type: dict
        description: Settings for C(device.toml).
      device_readers:
        type: list
        elements: str
        description: Accounts that may read the released model in C(/var/lib/fleetfed/release).
      device_application:
        type: str
        description: A systemd unit to reload or restart after each release.
      device_unit:
        type: list
        elements: str
        description: Additional lines for the unit's C([Service]) section, such as C(MemoryMax=4G).
