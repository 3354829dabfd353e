---
# Lets applications on the host use the released model. See docs/how-to/applications.md.
- name: Let their accounts read the released model
  ansible.builtin.user:
    name: "{{ item }}"
    groups: fleetfed-device
    append: true
  loop: "{{ device_readers }}"

- name: Create the directory that applications use
  ansible.builtin.file:
    path: /var/lib/fleetfed
    state: directory
    owner: root
    group: root
    mode: "0755"

- name: Link to the released model
  ansible.builtin.file:
    src: "{{ device_home }}/state/release"
    dest: /var/lib/fleetfed/release
    state: link
    force: true
    follow: false

- name: Link to the models of named tasks
  ansible.builtin.file:
    src: "{{ device_home }}/state/tasks"
    dest: /var/lib/fleetfed/tasks
    state: link
    force: true
    follow: false
  when: device_tasks | length > 0

- name: Notify an application of new releases
  when: device_application | length > 0
  block:
    - name: Write the units
      ansible.builtin.template:
        src: "{{ item }}.j2"
        dest: /etc/systemd/system/fleetfed-device-{{ item }}
        owner: root
        group: root
        mode: "0644"
      loop:
        - reload.service
        - reload.path
      notify: Reload systemd

    - name: Start the unit
      ansible.builtin.systemd_service:
        name: fleetfed-device-reload.path
        state: started
        enabled: true
        daemon_reload: true

- name: Check for an existing release watcher
  ansible.builtin.stat:
    path: /etc/systemd/system/fleetfed-device-reload.path
  register: device_reload
  when: device_application | length == 0

- name: Remove the release watcher
  when: device_application | length == 0 and device_reload.stat.exists
  block:
    - name: Stop watching
      ansible.builtin.systemd_service:
        name: fleetfed-device-reload.path
        state: stopped
        enabled: false

    - name: Remove the units
      ansible.builtin.file:
        path: /etc/systemd/system/fleetfed-device-reload.{{ item }}
        state: absent
      loop:
        - path
        - service
      notify: Reload systemd
