---
- name: Find the current release
  ansible.builtin.stat:
    path: /opt/fleetfed/current
  register: common_current

- name: Upgrade a host that has FleetFed
  when: common_current.stat.exists
  block:
    - name: Install the new release next to it
      ansible.builtin.import_tasks: install.yml
      vars:
        common_installed: "{{ common_release }}"

    - name: Switch the services to it, or roll back
      ansible.builtin.script:
        cmd: switch.sh {{ common_name | quote }} {{ common_start_seconds | int }} {{ common_soak_seconds | int }}
      when: common_name != common_current.stat.lnk_target
