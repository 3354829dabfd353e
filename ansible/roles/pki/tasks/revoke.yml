---
# Revokes the identities in pki_revoked that the authority issued, including all rotations, unless already revoked.
- name: List existing identities
  ansible.builtin.include_tasks: members.yml

- name: Select the members to revoke
  ansible.builtin.set_fact:
    pki_named: >-
      {{ pki_members | selectattr('id', 'match', '^(' ~ (pki_revoked | join('|')) ~ ')(-r[0-9]+)?$') | list }}

# If all are revoked already, this sends the list again, because an earlier run may have failed to deliver it.
- name: Revoke them
  vars:
    pki_out: "{{ pki_named | rejectattr('revoked') | map(attribute='id') | list }}"
  ansible.builtin.command:
    argv: >-
      {{ [pki_software ~ '/current/bin/fleetfed', 'keys', 'revoke'] + pki_out
         + ['--config', pki_directory ~ '/operator.toml', '--dir', pki_directory ~ '/keys', '--json'] }}
  register: pki_done
  changed_when: pki_out | length > 0
  # The brokers need their lists even if the coordinator is unreachable, so the playbook checks the result last.
  failed_when: "'revoked' not in pki_done.stdout | default('{}', true) | from_json"
  when: pki_named | length > 0

- name: Export the public files
  ansible.builtin.include_tasks: export.yml
