---
galaxy_info:
  author: FleetFed
  description: Runs the gateway of a site, and optionally its broker
  license: Apache-2.0
  min_ansible_version: "2.19"
dependencies: [fleetfed.fleet.operator]
