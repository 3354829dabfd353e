---
- name: Regenerate the brokers' revocation lists
  ansible.builtin.command:
    argv:
      - "{{ pki_software }}/current/bin/fleetfed"
      - keys
      - crl
      - --days
      - "{{ pki_crl_days }}"
      - --dir
      - "{{ pki_directory }}/keys"
  changed_when: true

- name: Replace identities
  ansible.builtin.include_tasks: replace.yml
  loop: "{{ pki_rotated }}"
  loop_control:
    loop_var: pki_base

- name: Check what expires soon
  ansible.builtin.command:
    argv:
      - "{{ pki_software }}/current/bin/fleetfed"
      - keys
      - status
      - --dir
      - "{{ pki_directory }}/keys"
      - --json
  register: pki_status
  changed_when: false
  check_mode: false
  failed_when: pki_status.rc not in [0, 1]

# The brokers need their lists even if signatures are missing, so the playbook checks the result last.
- name: Renew trust metadata
  ansible.builtin.command:
    argv:
      - "{{ pki_software }}/current/bin/fleetfed"
      - keys
      - renew
      - "{{ item }}"
      - --dir
      - "{{ pki_directory }}/keys"
      - --json
  loop: >-
    {{ (pki_status.stdout | from_json).roles | selectattr('warning') | map(attribute='role')
       | intersect(['root', 'targets']) }}
  register: pki_renewals
  failed_when: false
  changed_when: true

- name: Export the public files
  ansible.builtin.include_tasks: export.yml
