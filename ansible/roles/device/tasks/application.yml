---
- name: Let their accounts read the released model
  ansible.builtin.user:
    name: "{{ item }}"
    groups: fleetfed-device
    append: true
  loop: "{{ device_readers }}"

- name: Compare the units that notify an application of releases
  fleetfed.fleet.compare_files:
    files: "{{ device_watcher_files | fleetfed.fleet.expected_texts }}"
  register: device_compared
  when: device_application != ''

- name: Write those units
  ansible.builtin.copy:
    content: "{{ item.content }}"
    dest: "{{ item.path }}"
    mode: "{{ item.mode }}"
  loop: "{{ device_watcher_files if device_application and not device_compared.is_intact | default(false) else [] }}"
  loop_control:
    label: "{{ item.path }}"
  register: device_watcher

- name: Watch for releases
  ansible.builtin.systemd_service:
    name: fleetfed-device-reload.path
    state: "{{ 'restarted' if device_watcher is changed else 'started' }}"
    enabled: true
    daemon_reload: "{{ device_watcher is changed }}"
  when: device_application != '' and not ansible_check_mode

- name: Stop watching for releases
  ansible.builtin.command: # noqa: command-instead-of-module
    cmd: systemctl disable --now fleetfed-device-reload.path
    removes: /etc/systemd/system/multi-user.target.wants/fleetfed-device-reload.path
  when: device_application == ''
