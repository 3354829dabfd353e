---
- name: List existing identities
  ansible.builtin.include_tasks: members.yml

- name: Collect the required identities
  ansible.builtin.set_fact:
    pki_wanted: "{{ lookup('ansible.builtin.template', 'members.json.j2') | from_json }}"

- name: Check the names
  ansible.builtin.assert:
    that:
      - item.id is match('^[a-z0-9_-]{1,48}$')
      - item.site | default('x') is match('^[a-z0-9_-]{1,48}$')
    fail_msg: "{{ item.id }}: ids and sites must be 1 to 48 characters from a-z 0-9 _ -"
    quiet: true
  loop: "{{ pki_wanted }}"
  loop_control:
    label: "{{ item.id }}"

# A revoked member is never reissued. To restore it, give it a new id.
- name: Issue missing identities
  ansible.builtin.command:
    argv: >-
      {{ [pki_software ~ '/current/bin/fleetfed', 'keys', 'issue', item.id, '--role', item.role,
          '--dir', pki_directory ~ '/keys', '--json'] + item.arguments }}
  loop: "{{ pki_wanted }}"
  loop_control:
    label: "{{ item.id }}"
  when: pki_members | selectattr('id', 'match', '^' ~ item.id ~ '(-r[0-9]+)?$') | length == 0
  changed_when: true
  register: pki_issuing
  # A service's identity is issued even if the owners have yet to sign it into the trust metadata.
  failed_when: "'members' not in pki_issuing.stdout | default('{}', true) | from_json"
