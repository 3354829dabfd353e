---
# Sends new trust metadata to the running coordinator.
- name: Write the current files
  ansible.builtin.command:
    argv:
      - "{{ pki_software }}/current/bin/fleetfed"
      - keys
      - publish
      - --file
      - "{{ pki_directory }}/bundle.bin"
      - --dir
      - "{{ pki_directory }}/keys"
  changed_when: false

- name: Inspect the trust metadata
  ansible.builtin.stat:
    path: "{{ pki_directory }}/bundle.bin"
    checksum_algorithm: sha256
  register: pki_bundle

- name: Check what was published
  ansible.builtin.slurp:
    path: "{{ pki_directory }}/published"
  register: pki_published
  failed_when: false

# The command also sends the dates of limited certificates, which are not in the bundle.
- name: Publish it
  when: >-
    pki_days | int < 36500
    or (pki_published.content | default('') | b64decode | trim) != pki_bundle.stat.checksum | default('')
  block:
    - name: Send it to the coordinator
      ansible.builtin.command:
        argv:
          - "{{ pki_software }}/current/bin/fleetfed"
          - keys
          - publish
          - --config
          - "{{ pki_directory }}/operator.toml"
          - --dir
          - "{{ pki_directory }}/keys"
          - --json
      register: pki_handed
      # The command also fails if a staged change lacks signatures. The playbook that staged it reports that.
      failed_when: "'\"versions\"' not in pki_handed.stdout"
      retries: 5
      delay: 3
      until: pki_handed is succeeded
      changed_when: true

    - name: Record it
      ansible.builtin.copy:
        content: "{{ pki_bundle.stat.checksum }}\n"
        dest: "{{ pki_directory }}/published"
        mode: "0600"
      when: not ansible_check_mode
