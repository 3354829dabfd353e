---
galaxy_info:
  author: FleetFed
  description: Checks a host, and installs FleetFed's packages
  license: Apache-2.0
  min_ansible_version: "2.19"
