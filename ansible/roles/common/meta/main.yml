---
galaxy_info:
  author: FleetFed
  description: Checks a host, and installs FleetFed in /opt/fleetfed
  license: Apache-2.0
  min_ansible_version: "2.19"
