---
# Restarts the services in common_fresh that run an older release. It does not rely on this run's changes,
# so it also completes a run that was interrupted between linking and restarting.
- name: Check when the current release was activated
  ansible.builtin.stat:
    path: "{{ common_prefix }}/current"
  register: common_link

- name: Check when each service started
  ansible.builtin.command: # noqa: command-instead-of-module
    argv:
      - systemctl
      - show
      - --timestamp=unix
      - --property=ExecMainStartTimestamp
      - --value
      - "{{ item }}"
  loop: "{{ common_fresh }}"
  register: common_since
  changed_when: false
  check_mode: false

- name: Restart outdated services
  ansible.builtin.systemd_service:
    name: "{{ item.item }}"
    state: restarted
    daemon_reload: true
  timeout: "{{ common_start_seconds }}"
  loop: "{{ common_since.results }}"
  loop_control:
    label: "{{ item.item }}"
  when: item.stdout[1:] | int < common_link.stat.mtime | default(0) | int
  register: common_restarted
