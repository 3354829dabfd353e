---
galaxy_info:
  author: FleetFed
  description: Runs node exporters and one Prometheus
  license: Apache-2.0
  min_ansible_version: "2.19"
