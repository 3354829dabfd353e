---
galaxy_info:
  author: FleetFed
  description: Runs a device, which generates its own keys
  license: Apache-2.0
  min_ansible_version: "2.19"
dependencies: [fleetfed.fleet.operator]
