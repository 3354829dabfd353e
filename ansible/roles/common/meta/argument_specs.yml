---
argument_specs:
  main:
    short_description: Checks a host, and installs FleetFed's packages
    options:
      common_packages:
        type: str
        default: dist
        description: The output of C(make packages) on the control node, with a directory for each architecture.
      common_coordinator_extras:
        type: list
        elements: str
        default: []
        description: Optional packages for coordinators, such as C(privacy), C(postgres) and C(s3).
      common_data_extras:
        type: list
        elements: str
        default: []
        description: Optional packages for devices and coordinators, out of C(audio), C(images) and C(parquet).
      common_environment:
        type: dict
        description: Environment variables for apt and C(fleetfed join), such as C(https_proxy). They may contain a password.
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
      common_behind_nat:
        type: bool
        description: Allow a gateway or the hub to change to an address that the host does not have, because a router forwards it.
      common_start_seconds:
        type: int
        default: 180
        description: How long a service may take to connect.
      common_soak_seconds:
        type: int
        default: 10
        description: How long an upgraded service must run without a restart.
