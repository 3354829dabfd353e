---
galaxy_info:
  author: FleetFed
  description: Describes the operator on the control node, for the other roles
  license: Apache-2.0
  min_ansible_version: "2.19"
