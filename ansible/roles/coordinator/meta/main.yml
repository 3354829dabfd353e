---
galaxy_info:
  author: FleetFed
  description: Runs the coordinator, or one of several that stand by for each other
  license: Apache-2.0
  min_ansible_version: "2.19"
dependencies: [fleetfed.fleet.operator]
