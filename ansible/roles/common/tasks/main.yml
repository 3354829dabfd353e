---
- name: Check the host
  ansible.builtin.import_tasks: preflight.yml

- name: Install the missing packages
  ansible.builtin.import_tasks: install.yml
