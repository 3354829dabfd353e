---
# Upgrades one host: installs the release, restarts each service in turn, and rolls back if one fails to start.
- name: Find this host's services
  ansible.builtin.set_fact:
    common_services: "{{ common_programs | selectattr('group', 'in', group_names) | map(attribute='name') }}"

- name: Find the current release
  ansible.builtin.stat:
    path: "{{ common_prefix }}/current"
  register: common_before

- name: Upgrade
  block:
    - name: Install the release
      ansible.builtin.include_tasks: release.yml

    - name: Restart the services
      ansible.builtin.include_tasks: fresh.yml
      vars:
        common_fresh: "{{ common_services }}"

    - name: Wait for the soak period
      ansible.builtin.wait_for:
        timeout: "{{ common_soak_seconds }}"
      when: common_restarted is changed and not ansible_check_mode

    - name: Check that no service restarted
      ansible.builtin.command: # noqa: command-instead-of-module
        argv:
          - systemctl
          - show
          - --property=NRestarts
          - --value
          - "{{ item }}"
      register: common_state
      loop: "{{ common_services }}"
      changed_when: false
      check_mode: false
      failed_when: common_restarted is changed and not ansible_check_mode and common_state.stdout != '0'

    - name: Check the services' health
      ansible.builtin.include_tasks: well.yml
      loop: "{{ common_services }}"
      loop_control:
        loop_var: common_service_name
  rescue:
    - name: Report the failure
      ansible.builtin.debug:
        msg: "{{ inventory_hostname }}: {{ ansible_failed_task.name }}: {{ ansible_failed_result.msg | default('see above') }}"

    - name: Roll back
      ansible.builtin.file:
        src: "{{ common_before.stat.lnk_target }}"
        dest: "{{ common_prefix }}/current"
        state: link
        owner: "{{ common_owner }}"
        follow: false
      when: common_before.stat.exists

    - name: Restart the services on the previous release
      ansible.builtin.systemd_service:
        name: "{{ item }}"
        state: restarted
      timeout: "{{ common_start_seconds }}"
      loop: "{{ common_services }}"

    - name: Stop the upgrade
      ansible.builtin.fail:
        msg: >-
          {{ inventory_hostname }} is back on {{ common_before.stat.lnk_target | default('nothing') }}: the new release
          failed to start, so the remaining batches were skipped
