---
# Runs on the authority's machine as the key directory's owner.
- name: Check that the coordinator's host cannot read individual updates
  ansible.builtin.assert:
    that: pki_allow_shared_host | bool or pki_shared | length == 0
    fail_msg: >-
      {{ pki_shared | join(', ') }} runs the coordinator and also the authority, the enrollment service or a gateway.
      Whoever controls that host can read individual updates. Move the coordinator, or set pki_allow_shared_host to true.
    quiet: true
  vars:
    pki_shared: >-
      {{ groups['coordinators'] | default([])
         | intersect([pki_host] + groups['enrollers'] | default([]) + groups['gateways'] | default([])) }}

- name: Create the directory
  ansible.builtin.file:
    path: "{{ pki_directory }}"
    state: directory
    mode: "0700"

- name: Install FleetFed for the authority
  ansible.builtin.include_tasks: software.yml

- name: Copy the first model
  ansible.builtin.copy:
    src: "{{ pki_model | splitext | first }}.{{ item }}"
    dest: "{{ pki_directory }}/model.{{ item }}"
    mode: "0600"
  loop:
    - tflite
    - card
  when: pki_model | length > 0

- name: Copy the built-in model
  ansible.builtin.shell:
    cmd: >-
      set -eu; cd '{{ pki_software }}'/current/lib/python3*/site-packages/fleetfed/models/zoo;
      for each in tflite card; do install -m 0600 digits.$each '{{ pki_directory }}'/model.$each; done
    creates: "{{ pki_directory }}/model.card"
  when: pki_model | length == 0

- name: Create the authority
  ansible.builtin.command:
    argv:
      - "{{ pki_software }}/current/bin/fleetfed"
      - keys
      - init
      - --fleet
      - "{{ pki_fleet }}"
      - --root-keys
      - "{{ pki_root_keys }}"
      - --targets-keys
      - "{{ pki_targets_keys }}"
      - --model
      - "{{ pki_directory }}/model.tflite"
      - --dir
      - "{{ pki_directory }}/keys"
      - --json
    creates: "{{ pki_directory }}/keys/fleet.toml"
  no_log: true

- name: Sign the policy
  ansible.builtin.command:
    argv: >-
      {{ [pki_software ~ '/current/bin/fleetfed', 'keys', 'policy', 'set', '--dir', pki_directory ~ '/keys', '--json']
         + pki_policy | fleetfed.fleet.to_assignments }}
  register: pki_signed
  # The next task explains missing signatures.
  failed_when: "'active' not in pki_signed.stdout | default('{}', true) | from_json"
  changed_when: pki_signed.rc == 0 and (pki_signed.stdout | from_json).changed
  when: pki_policy | length > 0

- name: Check that enough keys have signed it
  ansible.builtin.assert:
    that: (pki_signed.stdout | from_json).active
    fail_msg: >-
      The new policy lacks signatures: {{ (pki_signed.stdout | from_json).missing | to_json }}.
      Run `fleetfed keys sign --key FILE` in {{ pki_directory }}, then rerun this playbook.
    quiet: true
  when: pki_signed is not skipped

- name: Issue the identities
  ansible.builtin.include_tasks: issue.yml

- name: Prepare the connection to the broker
  ansible.builtin.include_role:
    name: fleetfed.fleet.common
    tasks_from: connection
  vars:
    common_connection:
      settings: "{{ {'host': pki_broker_host, 'port': pki_broker_port} | combine(pki_broker) }}"
      secrets: "{{ pki_directory }}/broker"

- name: Write the operator's settings
  ansible.builtin.template:
    src: operator.toml.j2
    dest: "{{ pki_directory }}/operator.toml"
    mode: "0600"

- name: Export the public files
  ansible.builtin.include_tasks: export.yml
