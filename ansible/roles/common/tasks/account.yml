---
# Creates a service account and its state directory. Called with common_account, and with common_account_mode
# if other users need to traverse the directory.
- name: Create the group
  ansible.builtin.group:
    name: "{{ common_account }}"
    system: true

- name: Create the account
  ansible.builtin.user:
    name: "{{ common_account }}"
    group: "{{ common_account }}"
    home: /var/lib/{{ common_account }}
    create_home: false
    shell: /usr/sbin/nologin
    system: true

- name: Create the state directory
  ansible.builtin.file:
    path: /var/lib/{{ common_account }}
    state: directory
    owner: "{{ common_account }}"
    group: "{{ common_account }}"
    mode: "{{ common_account_mode | default('0700') }}"

- name: Create the settings directory
  ansible.builtin.file:
    path: /etc/fleetfed
    state: directory
    owner: root
    group: root
    mode: "0755"
