---
- name: Let their accounts read the released model
  ansible.builtin.user:
    name: "{{ item }}"
    groups: fleetfed-device
    append: true
  loop: "{{ device_readers }}"

- name: Write the units that notify an application of releases
  ansible.builtin.template:
    src: "{{ item }}.j2"
    dest: /etc/systemd/system/fleetfed-device-{{ item }}
    mode: "0644"
  loop: "{{ ['reload.service', 'reload.path'] if device_application else [] }}"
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
