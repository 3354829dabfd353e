---
galaxy_info:
  author: FleetFed
  description: Creates the fleet, and runs its enrollment service and broker
  license: Apache-2.0
  min_ansible_version: "2.19"
dependencies: [fleetfed.fleet.operator]
