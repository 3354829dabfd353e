---
galaxy_info:
  author: FleetFed
  description: The enrollment service, which exchanges one-time tokens for device certificates
  license: Apache-2.0
  min_ansible_version: "2.16"
  platforms:
    - name: Debian
      versions:
        - bookworm
        - trixie
dependencies: []
