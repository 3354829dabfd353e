---
namespace: fleetfed
name: fleet
version: 0.6.0
readme: README.md
authors:
  - FleetFed <fleetfed@example.org>
description: Provisions and runs a FleetFed fleet, from bare hosts to federated rounds.
license:
  - Apache-2.0
tags:
  - mqtt
  - iot
  - infrastructure
repository: https://example.org/fleetfed
build_ignore:
  - .ansible
  - "*.tar.gz"
