---
# Writes what `fleetfed join` and the services read. join.yml describes the variables.
- name: Create the directories
  ansible.builtin.file:
    path: "{{ item.path }}"
    state: directory
    mode: "{{ item.mode }}"
  loop: "{{ common_directories }}"

- name: Write the settings
  ansible.builtin.copy:
    content: "{{ common_settings_file.content }}"
    dest: "{{ common_settings_file.path }}"
    mode: "{{ common_settings_file.mode }}"

- name: Write the passwords
  ansible.builtin.copy:
    content: "{{ item.content }}"
    dest: "{{ item.path }}"
    owner: "{{ item.owner }}"
    mode: "{{ item.mode }}"
  loop: "{{ common_secret_files }}"
  register: common_wrote_secrets
  no_log: true
  diff: false

# Root must not write below a directory that a service owns, because the service could put a symlink there.
- name: Create the directories for data and models
  ansible.builtin.file:
    path: "{{ common_inputs_directory }}/{{ item[0] }}"
    state: directory
    owner: root
    group: root
    mode: "0755"
  loop: "{{ common_given_inputs }}"

- name: Copy data and models
  ansible.builtin.copy:
    src: "{{ item[1] }}"
    dest: "{{ common_inputs_directory }}/{{ item[0] }}/"
    owner: fleetfed-{{ common_service }}
    group: fleetfed-{{ common_service }}
    mode: "0600"
    directory_mode: "0700"
  loop: "{{ common_given_inputs }}"
  register: common_wrote_inputs
  diff: false

- name: Customize the unit
  ansible.builtin.copy:
    content: "{{ common_unit_file.content }}"
    dest: "{{ common_unit_file.path }}"
    mode: "{{ common_unit_file.mode }}"
  register: common_wrote_unit

- name: Restart for the changes that `fleetfed join` cannot see
  ansible.builtin.systemd_service:
    name: fleetfed-{{ common_service }}
    state: restarted
    daemon_reload: true
    no_block: true
  when: not common_is_new and [common_wrote_secrets, common_wrote_inputs, common_wrote_unit] | select('changed') | length > 0
