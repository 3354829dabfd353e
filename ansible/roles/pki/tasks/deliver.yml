---
# Atomically replaces pki_to with pki_from from the authority's machine.
# Nothing is written to the control node's disk.
- name: Read the authority's copy
  ansible.builtin.shell:
    chdir: "{{ pki_from }}"
    cmd: set -o pipefail; find . -type f -print0 | sort -z | xargs -0r sha256sum
    executable: /bin/bash
  register: pki_there
  changed_when: false
  check_mode: false
  delegate_to: "{{ pki_host }}"
  become: false

- name: Read the host's copy
  ansible.builtin.shell:
    cmd: set -o pipefail; cd '{{ pki_to }}' 2>/dev/null || exit 0; find . -type f -print0 | sort -z | xargs -0r sha256sum
    executable: /bin/bash
  register: pki_here
  changed_when: false
  check_mode: false

- name: Copy if they differ
  when: pki_there.stdout != pki_here.stdout
  block:
    - name: Pack
      ansible.builtin.shell:
        cmd: set -o pipefail; tar -C '{{ pki_from }}' -c . | base64 -w 0
        executable: /bin/bash
      register: pki_packed
      changed_when: false
      check_mode: false
      no_log: true
      delegate_to: "{{ pki_host }}"
      become: false

    - name: Unpack
      ansible.builtin.shell:
        cmd: |
          set -euo pipefail
          umask 077
          rm -rf '{{ pki_to }}.new' '{{ pki_to }}.old'
          install -d -m 0700 '{{ pki_to }}.new'
          base64 -d | tar -x --no-same-owner -C '{{ pki_to }}.new'
          chown -R '{{ pki_owner }}:' '{{ pki_to }}.new'
          chmod -R go= '{{ pki_to }}.new'
          if [ -e '{{ pki_to }}' ]; then mv '{{ pki_to }}' '{{ pki_to }}.old'; fi
          mv '{{ pki_to }}.new' '{{ pki_to }}'
          rm -rf '{{ pki_to }}.old'
        stdin: "{{ pki_packed.stdout }}"
        stdin_add_newline: false
        executable: /bin/bash
      changed_when: true
      no_log: true
      notify: "{{ pki_notify }}"
