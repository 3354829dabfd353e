---
# Revokes the devices in enroller_revoked that this service enrolled, unless already revoked.
- name: List the devices
  ansible.builtin.command:
    argv:
      - runuser
      - -u
      - fleetfed-enroller
      - --
      - /opt/fleetfed/current/bin/fleetfed-enroll
      - list
      - --dir
      - /var/lib/fleetfed-enroller
      - --json
  register: enroller_devices
  changed_when: false
  check_mode: false

- name: Select the members to revoke
  ansible.builtin.set_fact:
    enroller_named: >-
      {{ (enroller_devices.stdout | from_json).devices | selectattr('id', 'in', enroller_revoked) | list }}

# If all are revoked already, this sends the list again, because an earlier run may have failed to deliver it.
- name: Revoke them
  vars:
    enroller_out: "{{ enroller_named | rejectattr('revoked') | map(attribute='id') | list }}"
  ansible.builtin.command:
    argv: >-
      {{ ['runuser', '-u', 'fleetfed-enroller', '--', '/opt/fleetfed/current/bin/fleetfed-enroll', 'revoke'] + enroller_out
         + ['--config', '/var/lib/fleetfed-enroller/operator.toml', '--dir', '/var/lib/fleetfed-enroller', '--json'] }}
  register: enroller_done
  changed_when: enroller_out | length > 0
  # The brokers need their lists even if the coordinator is unreachable, so the playbook checks the result last.
  failed_when: "'revoked' not in enroller_done.stdout | default('{}', true) | from_json"
  when: enroller_named | length > 0
