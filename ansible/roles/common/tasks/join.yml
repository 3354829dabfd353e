---
# Invites the host if it needs an identity, and runs `fleetfed join` on it. The calling role sets:
#   common_service    the main service
#   common_settings   a table of settings for each service
#   common_unit       additional lines of the unit
#   common_invite     the arguments of `fleetfed invite`
#   common_file       the name of a server's invitation, or common_id: a device's ID
# and optionally:
#   common_is_first   whether an invitation replaces no earlier identity
#   common_options    more arguments of `fleetfed join`
#   common_inputs     pairs of a task's name and a file to copy
#   common_variables  secret environment variables
#   common_peers      the hosts that share the identity
- name: Read how the host joined
  ansible.builtin.slurp:
    path: /var/lib/fleetfed/config/{{ common_service }}/joined.json
  register: common_recorded
  failed_when: false

- name: Check that no identity is replaced by accident
  ansible.builtin.assert:
    that: common_path is file or common_is_first | default(false)
    fail_msg: >-
      {{ inventory_hostname }} has {{ 'the identity ' ~ common_record.id if common_record else 'no identity' }}, but should be
      {{ common_id | default('the ' ~ common_kind) }}. If its disk is new or a copy,
      pass -e replace_{{ common_kind }}={{ inventory_hostname }}
    quiet: true
  when: common_is_new and not common_replaced and not ansible_check_mode

- name: Write the files
  ansible.builtin.import_tasks: files.yml

- name: Invite the server
  fleetfed.fleet.operator:
    argv: "{{ ['invite'] + common_invite + ['--out', common_path] }}"
    creates: "{{ common_path }}"
  register: common_issued
  # The keys must leave the control node even if the fleet was not told. Publishing repeats that, and reports a failure.
  failed_when: common_issued.json.file is undefined
  throttle: 1
  when: common_is_new and common_file is defined

- name: Invite the device
  fleetfed.fleet.operator:
    argv: "{{ ['invite'] + common_invite }}"
  register: common_invited
  ignore_errors: true
  no_log: true
  when: common_is_new and common_id is defined

- name: Join
  vars:
    common_invitation: "{{ lookup('ansible.builtin.file', common_path) if common_path is file else common_invited.json.invitation | default('') }}"
  ansible.builtin.command:
    argv: >-
      {{ ['/usr/bin/fleetfed', 'join'] + (['-'] if common_invitation else []) + (['--one-host'] if common_one_host | bool else [])
         + ['--json', '--settings', '/var/lib/fleetfed/config/' ~ common_service ~ '.toml', '--timeout', common_start_seconds | string]
         + ['--only'] | product(common_settings) | flatten + common_options | default([]) }}
    stdin: "{{ common_invitation }}"
  environment: "{{ common_environment }}"
  register: common_joined
  changed_when: (common_joined.stdout | default('{}', true) | from_json).changed | default(false)
  failed_when: false
  no_log: true
  when: common_invited is not failed

- name: Delete the private keys from the control node
  ansible.builtin.file:
    path: "{{ common_path }}"
    state: absent
  delegate_to: localhost
  vars:
    ansible_become: false
  when:
    - common_path is file
    - >-
      common_peers | default([inventory_hostname]) | map('extract', hostvars) | map(attribute='common_joined.stdout', default='')
      | reject('search', '"service": ?"' ~ common_service) | length == 0

- name: Check that the host is connected, and that a device can train
  ansible.builtin.assert:
    that: common_joined.rc | default(1) == 0
    fail_msg: "{{ common_invited.msg | default('') }}{{ common_joined.stdout | default('') }}{{ common_joined.stderr | default('') }}"
    quiet: true
  when: not ansible_check_mode

- name: Report warnings, such as problems with a device's data
  ansible.builtin.debug:
    msg: "{{ common_warnings }}"
  vars:
    common_warnings: >-
      {{ (common_joined.stdout | from_json).services | map(attribute='warning') | select | list
         + common_joined.stderr_lines | select('match', 'warning: ') | list }}
  when: not ansible_check_mode and common_warnings | length > 0

- name: Remove passwords that are no longer used
  ansible.builtin.command:
    argv: >-
      {{ ['find', '/var/lib/fleetfed/config', '-regextype', 'egrep', '-regex', '.*/(' ~ common_settings | join('|') ~ ')[.](env|.*password)']
         + [['!', '-path']] | product(common_secrets) | flatten + ['-print', '-delete'] }}
  register: common_removed
  changed_when: common_removed.stdout != ''
  when: common_record != {} and (common_joined is changed or common_wrote_unit is changed)
