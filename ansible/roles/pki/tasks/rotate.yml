---
- name: Extend limited certificates that expire soon
  ansible.builtin.command:
    argv:
      - "{{ pki_software }}/current/bin/fleetfed"
      - keys
      - extend
      - --dir
      - "{{ pki_directory }}/keys"
      - --json
  register: pki_extended
  changed_when: "'serial' in pki_extended.stdout"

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
      - --dir
      - "{{ pki_directory }}/keys"
      - --json
  when: >-
    (pki_status.stdout | from_json).roles | selectattr('role', 'in', ['root', 'targets'])
    | selectattr('warning', 'search', 'keys renew') | list | length > 0
  register: pki_renewal
  failed_when: false
  changed_when: true

- name: Export the public files
  ansible.builtin.include_tasks: export.yml
