---
- name: List the identities
  ansible.builtin.command:
    argv:
      - "{{ pki_software }}/current/bin/fleetfed"
      - keys
      - list
      - --dir
      - "{{ pki_directory }}/keys"
      - --json
  register: pki_list
  changed_when: false
  check_mode: false
  delegate_to: "{{ pki_host }}"
  become: false
  # Before the first run there is no authority, and check mode does not create one.
  failed_when: pki_list.rc != 0 and not ansible_check_mode

- name: Read the list
  ansible.builtin.set_fact:
    pki_members: "{{ (pki_list.stdout | default('{}', true) | from_json).members | default([]) }}"
