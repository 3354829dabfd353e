---
# On the control node, once per run.
- name: Check that there is something to install
  ansible.builtin.assert:
    that: (common_wheel | length > 0) != (common_source | length > 0)
    fail_msg: Set either common_source (a source tree) or common_wheel (a prebuilt wheel)
    quiet: true

- name: Build the wheel
  ansible.builtin.command:
    argv:
      - "{{ ansible_playbook_python }}"
      - -m
      - pip
      - wheel
      - --quiet
      - --no-deps
      - --wheel-dir
      - "{{ common_build_directory }}"
      - "{{ common_source }}"
  environment:
    # Make the build reproducible.
    SOURCE_DATE_EPOCH: "1577836800"
  when:
    - common_source | length > 0
    - hostvars['localhost'].common_built | default('') != common_source
  changed_when: false
  check_mode: false
  delegate_to: localhost
  become: false
  run_once: true

- name: Record the build
  ansible.builtin.set_fact:
    common_built: "{{ common_source }}"
  delegate_to: localhost
  delegate_facts: true
  become: false
  run_once: true

- name: Name the wheel
  ansible.builtin.set_fact:
    common_wheel_file: >-
      {{ common_wheel if common_wheel | length > 0 else
         common_build_directory ~ '/fleetfed-' ~
         (lookup('ansible.builtin.file', common_source ~ '/shared/version.py') | regex_search('VERSION = "(.+)"', '\1') | first) ~
         '-py3-none-any.whl' }}

- name: Inspect the wheel
  ansible.builtin.stat:
    path: "{{ common_wheel_file }}"
    checksum_algorithm: sha256
  register: common_wheel_seen
  failed_when: not common_wheel_seen.stat.exists
  delegate_to: localhost
  become: false
  check_mode: false
