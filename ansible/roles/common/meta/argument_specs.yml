---
argument_specs:
  main:
    short_description: Checks a host, and installs FleetFed in /opt/fleetfed
    options:
      common_source:
        type: str
        description: The source tree on the control node, from which the wheel is built.
      common_wheel:
        type: str
        description: A prebuilt wheel on the control node, instead of O(common_source).
      common_release:
        type: str
        description: For C(upgrade), a directory in C(/opt/fleetfed) to return to. No wheel is needed.
      common_coordinator_extras:
        type: list
        elements: str
        default: ["postgres", "privacy", "s3"]
        description: Optional extras of the package for coordinators.
      common_data_extras:
        type: list
        elements: str
        default: ["audio", "images", "parquet"]
        description: Optional extras for devices and coordinators.
      common_pip_arguments:
        type: list
        elements: str
        description: Additional pip arguments, such as C(--index-url).
      common_environment:
        type: dict
        description: Environment variables for apt and pip, such as C(https_proxy).
      common_minimum_free_mb:
        type: int
        default: 1024
        description: The free space that a host needs.
      common_require_ntp:
        type: bool
        default: true
        description: Whether systemd must report that the clock is synchronized.
      common_one_host:
        type: bool
        description: Allow the coordinator on the hub or a gateway. Whoever controls that host can read individual updates.
      common_start_seconds:
        type: int
        default: 180
        description: How long a service may take to connect.
      common_soak_seconds:
        type: int
        default: 10
        description: How long an upgraded service must run without a restart.
