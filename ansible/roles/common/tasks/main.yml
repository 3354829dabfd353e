---
- name: Check the host
  ansible.builtin.import_tasks: preflight.yml

- name: Find the current release
  ansible.builtin.stat:
    path: /opt/fleetfed/current
  register: common_current

# Only `upgrade` changes a host's release, because only it can roll back.
- name: Install the first release, or the extras of a new role
  ansible.builtin.import_tasks: install.yml
  vars:
    common_installed: "{{ common_current.stat.lnk_target | default('') }}"

- name: Activate the first release
  ansible.builtin.file:
    src: "{{ common_name }}"
    dest: /opt/fleetfed/current
    state: link
  when: not common_current.stat.exists and not ansible_check_mode
