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
    enroller_out: >-
      {{ (enroller_devices.stdout | from_json).devices | selectattr('id', 'in', enroller_revoked) | rejectattr('revoked')
         | map(attribute='id') | list }}

- name: Revoke them
  ansible.builtin.command:
    argv: >-
      {{ ['runuser', '-u', 'fleetfed-enroller', '--', '/opt/fleetfed/current/bin/fleetfed-enroll', 'revoke'] + enroller_out
         + ['--config', '/var/lib/fleetfed-enroller/operator.toml', '--dir', '/var/lib/fleetfed-enroller', '--json'] }}
  register: enroller_done
  changed_when: true
  when: enroller_out | length > 0

- name: Check that the fleet was notified
  ansible.builtin.assert:
    that: (enroller_done.stdout | from_json).delivered
    fail_msg: "{{ (enroller_done.stdout | from_json).detail }}"
    quiet: true
  when: enroller_done is changed and not ansible_check_mode
