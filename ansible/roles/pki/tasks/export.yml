---
# Exports the key directory's public files for the enrollment service.
- name: Create the export directory for the enrollment service
  ansible.builtin.file:
    path: "{{ pki_directory }}/enrollment"
    state: directory
    mode: "0700"

- name: List the files to export
  ansible.builtin.copy:
    content: |
      identity = "none"
      state = "none"
      authority = "authority"
    dest: "{{ pki_directory }}/enrollment/enroll.toml"
    mode: "0600"

- name: Write it
  ansible.builtin.command:
    argv:
      - "{{ pki_software }}/current/bin/fleetfed-enroll"
      - import
      - --keys
      - "{{ pki_directory }}/keys"
      - --dir
      - "{{ pki_directory }}/enrollment"
  # The tasks that copy these files report any changes.
  changed_when: false
  when: groups['enrollers'] | default([]) | length > 0
