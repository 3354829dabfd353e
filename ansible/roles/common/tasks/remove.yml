---
- name: Find the installed units
  ansible.builtin.find:
    paths: /etc/systemd/system
    patterns: fleetfed-*
    file_type: file
  register: common_units

- name: Stop and disable them
  ansible.builtin.systemd_service:
    name: "{{ item.path | basename }}"
    state: stopped
    enabled: false
  loop: "{{ common_units.files | default([]) }}"
  loop_control:
    label: "{{ item.path }}"

# A service that did not stop cleanly would stay in systemd's list after its file is removed.
- name: Reset their failed state
  ansible.builtin.command:
    argv: [systemctl, reset-failed, "{{ item.path | basename }}"]
  loop: "{{ common_units.files | default([]) }}"
  loop_control:
    label: "{{ item.path }}"
  changed_when: false
  failed_when: false

- name: Find the state directories
  ansible.builtin.find:
    paths: /var/lib
    patterns: fleetfed-*
    file_type: directory
  register: common_states

# Remove the keys first, in case the run is interrupted.
- name: Remove state, settings, releases and units
  ansible.builtin.file:
    path: "{{ item }}"
    state: absent
  loop: >-
    {{ common_states.files | default([]) | map(attribute='path') | list + ['/etc/fleetfed', '/var/lib/fleetfed', common_prefix]
       + common_units.files | default([]) | map(attribute='path') | list }}

- name: Unload the units
  ansible.builtin.systemd_service:
    daemon_reload: true

- name: Remove the accounts
  ansible.builtin.user:
    name: "{{ item.path | basename }}"
    state: absent
  loop: "{{ common_states.files | default([]) }}"
  loop_control:
    label: "{{ item.path | basename }}"
