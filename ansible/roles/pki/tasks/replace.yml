---
# The old identity is revoked first, because a site has one gateway. The gateway is offline for a few seconds.
- name: Find the current identity
  ansible.builtin.include_tasks: current.yml

- name: Look up its definition
  ansible.builtin.set_fact:
    pki_old: "{{ pki_members | selectattr('id', 'equalto', pki_current) | rejectattr('revoked') | first }}"
    pki_wanted: "{{ lookup('ansible.builtin.template', 'members.json.j2') | from_json | selectattr('id', 'equalto', pki_base) | list }}"

- name: Check that Ansible issues it
  ansible.builtin.assert:
    that: pki_wanted | length == 1
    fail_msg: "{{ pki_base }} is not an original id in this inventory. Replace the coordinator's identity by hand (docs/how-to/members.md)"
    quiet: true

- name: Check that no devices depend on it
  ansible.builtin.assert:
    that: pki_old.role != 'enroller'
    fail_msg: "Revoking {{ pki_base }} would lock out its devices. Replace the enrollment service by hand (docs/how-to/enrollment.md)"
    quiet: true

- name: Revoke the old one
  ansible.builtin.command:
    argv:
      - "{{ pki_software }}/current/bin/fleetfed"
      - keys
      - revoke
      - "{{ pki_current }}"
      - --config
      - "{{ pki_directory }}/operator.toml"
      - --dir
      - "{{ pki_directory }}/keys"
      - --json
  register: pki_replaced
  # Once the old identity is revoked, its successor is needed in any case. The playbook checks the result last.
  failed_when: "'revoked' not in pki_replaced.stdout | default('{}', true) | from_json"
  changed_when: true

- name: Issue the new one
  ansible.builtin.command:
    argv: >-
      {{ [pki_software ~ '/current/bin/fleetfed', 'keys', 'issue',
          pki_base ~ '-r' ~ ((pki_current | regex_search('-r([0-9]+)$', '\1') | default(['0'], true) | first | int) + 1),
          '--role', pki_old.role, '--dir', pki_directory ~ '/keys', '--json']
         + pki_wanted[0].arguments }}
  changed_when: true
  register: pki_successor
  # A service's identity is issued even if the owners have yet to sign it into the trust metadata.
  failed_when: "'members' not in pki_successor.stdout | default('{}', true) | from_json"
