---
# Revokes the identities in pki_revoked that the authority issued, including all rotations, unless already revoked.
- name: List existing identities
  ansible.builtin.include_tasks: members.yml

- name: Select the members to revoke
  ansible.builtin.set_fact:
    pki_out: >-
      {{ pki_members | selectattr('id', 'match', '^(' ~ (pki_revoked | join('|')) ~ ')(-r[0-9]+)?$') | rejectattr('revoked')
         | map(attribute='id') | list }}

- name: Revoke them
  ansible.builtin.command:
    argv: >-
      {{ [pki_software ~ '/current/bin/fleetfed', 'keys', 'revoke'] + pki_out
         + ['--config', pki_directory ~ '/operator.toml', '--dir', pki_directory ~ '/keys', '--json'] }}
  register: pki_done
  changed_when: true
  when: pki_out | length > 0

- name: Check that the fleet was notified
  ansible.builtin.assert:
    that: (pki_done.stdout | from_json).delivered
    fail_msg: "{{ (pki_done.stdout | from_json).detail }}"
    quiet: true
  when: pki_done is changed and not ansible_check_mode

- name: Export the public files
  ansible.builtin.include_tasks: export.yml
