---
# Finds a member's current id: pki_base, or after n rotations pki_base-rN.
- name: List existing identities
  ansible.builtin.include_tasks: members.yml

- name: Find the current identity
  ansible.builtin.set_fact:
    pki_current: >-
      {{ (pki_members | selectattr('id', 'match', '^' ~ pki_base ~ '(-r[0-9]+)?$') | rejectattr('revoked')
          | sort(attribute='serial') | map(attribute='id') | list | last) | default('', true) }}

- name: Check that there is one
  ansible.builtin.assert:
    that: pki_current | length > 0 or ansible_check_mode
    fail_msg: "{{ pki_base }} has no identity, or was revoked: give the host another id"
    quiet: true
