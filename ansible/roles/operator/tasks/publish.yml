---
- name: Sign the policy
  fleetfed.fleet.operator:
    argv: "{{ ['keys', 'policy', 'set'] + fleetfed_policy | fleetfed.fleet.to_assignments }}"
  when: fleetfed_policy | default({}) | length > 0

- name: Publish the trust metadata
  fleetfed.fleet.operator:
    argv: [keys, publish]
  changed_when: false

# An earlier run may have moved a device or replaced a gateway without reaching the coordinator.
- name: Send the revocation list
  fleetfed.fleet.operator:
    argv: [revoke]
  changed_when: false
