---
# Writes what `fleetfed join` and the services read. join.yml describes the variables.
- name: Create the directories
  ansible.builtin.file:
    path: "{{ item }}"
    state: directory
    mode: "0755"
  loop: [/var/lib/fleetfed/config, "/etc/systemd/system/fleetfed-{{ common_service }}.service.d"]

- name: Write the settings
  ansible.builtin.copy:
    content: "{{ common_settings | fleetfed.fleet.to_toml('/var/lib/fleetfed/config/') }}"
    dest: /var/lib/fleetfed/config/{{ common_service }}.toml
    mode: "0600"

- name: Write the passwords
  ansible.builtin.copy:
    content: "{{ common_secrets[item] }}"
    dest: "{{ item }}"
    owner: "{{ 'root' if item.endswith('.env') else 'fleetfed-' ~ item | basename | split('.') | first }}"
    mode: "0400"
  loop: "{{ common_secrets | list }}"
  register: common_wrote_secrets
  no_log: true
  diff: false

# Root must not write below a directory that a service owns, because the service could put a symlink there.
- name: Create the directories for data and models
  ansible.builtin.file:
    path: /var/lib/fleetfed/inputs/{{ common_service }}/{{ item[0] }}
    state: directory
    owner: root
    group: root
    mode: "0755"
  loop: "{{ common_inputs | default([]) | selectattr(1) }}"

- name: Copy data and models
  ansible.builtin.copy:
    src: "{{ item[1] }}"
    dest: /var/lib/fleetfed/inputs/{{ common_service }}/{{ item[0] }}/
    owner: fleetfed-{{ common_service }}
    group: fleetfed-{{ common_service }}
    mode: "0600"
    directory_mode: "0700"
  loop: "{{ common_inputs | default([]) | selectattr(1) }}"
  register: common_wrote_inputs
  diff: false

- name: Customize the unit
  ansible.builtin.copy:
    content: "{{ (['[Service]'] + common_unit) | join('\n') }}\n"
    dest: /etc/systemd/system/fleetfed-{{ common_service }}.service.d/ansible.conf
    mode: "0644"
  register: common_wrote_unit

- name: Restart for the changes that `fleetfed join` cannot see
  ansible.builtin.systemd_service:
    name: fleetfed-{{ common_service }}
    state: restarted
    daemon_reload: true
    no_block: true
  when: not common_is_new and [common_wrote_secrets, common_wrote_inputs, common_wrote_unit] | select('changed') | length > 0
