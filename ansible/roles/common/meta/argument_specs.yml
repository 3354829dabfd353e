---
argument_specs:
  main:
    short_description: Checks a host, installs a release of FleetFed into its own directory, and activates it
    options:
      common_source:
        type: str
        default: ""
        description: The source tree to build the wheel from, on the control node. Leave empty if O(common_wheel) is set.
      common_wheel:
        type: str
        default: ""
        description: A prebuilt wheel on the control node.
      common_release:
        type: str
        default: ""
        description:
          - Name of the directory below O(common_prefix); by default the wheel's version.
          - Naming an installed release activates it. No wheel is needed.
      common_prefix:
        type: path
        default: /opt/fleetfed
        description: The directory for releases.
      common_owner:
        type: str
        default: root
        description: The owner of the releases.
      common_extras:
        type: list
        elements: str
        default: >-
          {{ (['coordinator'] if group_names | intersect(['coordinators', 'enrollers']) else [])
          + (['gateway'] if 'gateways' in group_names else []) + (['device'] if 'devices' in group_names else [])
          + (['postgres', 'privacy', 's3'] if 'coordinators' in group_names else [])
          + (['audio', 'images', 'parquet'] if group_names | intersect(['coordinators', 'devices'])
          and ansible_facts.architecture | default('') != 'armv7l' else []) }}
        description: Package extras in addition to C(proxy). Defaults to those that the host's groups need. If empty, nothing is installed.
      common_python:
        type: str
        default: python3
        description: The interpreter that creates the virtual environment.
      common_constraints:
        type: str
        default: constraints.txt
        description: A pip constraints file on the control node. The default has the locked versions; empty installs the latest ones.
      common_pip_arguments:
        type: list
        elements: str
        default: []
        description: Additional pip arguments, such as C(--index-url).
      common_pip_cache:
        type: bool
        default: true
        description: Whether to keep pip's cache (about 100 MB), so that upgrades download only new packages.
      common_build_directory:
        type: path
        default: "{{ lookup('ansible.builtin.env', 'HOME') }}/.cache/fleetfed"
        description: The build directory on the control node.
      common_keep:
        type: int
        default: 2
        description: The number of releases to keep for rollback, including the current one.
      common_packages:
        type: list
        elements: str
        default:
          - ca-certificates
          - python3
          - python3-venv
        description: Debian packages.
      common_minimum_debian:
        type: int
        default: 12
        description: Minimum Debian version.
      common_minimum_systemd:
        type: int
        default: 250
        description: Minimum systemd version.
      common_minimum_python:
        type: str
        default: "3.11"
        description: Minimum Python version.
      common_minimum_free_mb:
        type: int
        default: 1024
        description: Free space, in MB, that a new release needs.
      common_clock_tolerance:
        type: int
        default: 30
        description: Seconds by which a host's clock may differ from the control node's.
      common_require_ntp:
        type: bool
        default: true
        description: Whether systemd must report that the clock is synchronized.
      common_start_seconds:
        type: int
        default: 180
        description: How long a service may take to connect.
      common_soak_seconds:
        type: int
        default: 10
        description: How long an upgraded service must run without a restart.
