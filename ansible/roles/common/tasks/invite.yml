---
# Gets the invitation for a new identity, and revokes the one that it replaces. join.yml describes the variables.
- name: Check the addresses
  ansible.builtin.include_tasks: address.yml
  loop: "{{ common_addresses | default([]) }}"
  loop_control:
    loop_var: common_address
    label: "{{ common_address.host }}"

- name: Show what the run replaces
  ansible.builtin.debug:
    msg: >-
      {{ [common_change | default(''), inventory_hostname ~ ' gets a new identity.',
          'The run revokes ' ~ common_revoked | join(' and ') ~ '.' if common_revoked | default([]) else '',
          common_note | default('')] | select | join(' ') }}
  changed_when: true
  when: common_is_replacement

- name: Try the settings, and prepare the host
  ansible.builtin.command:
    argv: "{{ common_with_environment + common_join + ['--prepare'] }}"
    stdin: "{{ common_environment | fleetfed.fleet.to_exports }}"
  register: common_prepared
  changed_when: false
  failed_when: false
  # The environment may contain a proxy's password.
  no_log: true

- name: Check that the host can join
  ansible.builtin.assert:
    that: common_prepared.rc | default(1) == 0
    fail_msg: >-
      {{ inventory_hostname }} cannot join, so it has not been invited, and no identity has been revoked.
      {{ common_prepared.stdout | default('') }}{{ common_prepared.stderr | default('') }}
    quiet: true
  when: not ansible_check_mode

# The host may have taken its keys without saying so, and a replacement must never install stolen keys again.
- name: Delete an earlier invitation
  ansible.builtin.file:
    path: "{{ common_path }}"
    state: absent
  delegate_to: localhost
  vars:
    ansible_become: false
  when: common_is_replacement and common_file is defined

- name: Invite the server
  fleetfed.fleet.operator:
    argv: "{{ ['invite'] + common_invite + ['--out', common_path] }}"
    creates: "{{ common_path }}"
  register: common_issued
  # The keys must leave the control node even if the fleet was not told. Publishing repeats that, and reports a failure.
  failed_when: common_issued.json.file is undefined
  throttle: 1
  when: common_file is defined

- name: Invite the device
  fleetfed.fleet.operator:
    argv: "{{ ['invite'] + common_invite }}"
  register: common_invited
  ignore_errors: true
  no_log: true
  when: common_id is defined

# This comes last, so that a device keeps its identity if the invitation fails.
- name: Revoke the former device
  fleetfed.fleet.operator:
    argv: "{{ ['revoke'] + common_revoke_options + common_revoked }}"
  throttle: 1
  when: common_id is defined and common_revoked | length > 0 and common_invited is not failed
