---
# Publishes the service's revocations as trust metadata. If the coordinator is unreachable, the unit shows as failed
# (`systemctl --failed`, the journal) until a later run succeeds.
- name: Write the publishing unit
  ansible.builtin.include_role:
    name: fleetfed.fleet.common
    tasks_from: service
  vars:
    common_service:
      name: fleetfed-enroller-publish
      description: Publishes FleetFed device revocations as trust metadata
      user: fleetfed-enroller
      type: oneshot
      watchdog: 0
      restart: "no"
      install: false
      exec: >-
        {{ common_prefix }}/current/bin/fleetfed-enroll publish --config /var/lib/fleetfed-enroller/operator.toml
        --dir /var/lib/fleetfed-enroller
      memory: "{{ enroller_memory }}"
      service:
        - TimeoutStartSec=5min
      notify: Reload systemd
  when: enroller_publish | length > 0

- name: Write its timer
  ansible.builtin.template:
    src: publish.timer.j2
    dest: /etc/systemd/system/fleetfed-enroller-publish.timer
    owner: root
    group: root
    mode: "0644"
  register: enroller_timer
  notify: Reload systemd
  when: enroller_publish | length > 0

- name: Load the units
  ansible.builtin.meta: flush_handlers

- name: Enable the timer
  ansible.builtin.systemd_service:
    name: fleetfed-enroller-publish.timer
    state: "{{ 'restarted' if enroller_timer is changed else 'started' }}"
    enabled: true
  when: enroller_publish | length > 0

- name: Check for an existing timer
  ansible.builtin.stat:
    path: /etc/systemd/system/fleetfed-enroller-publish.timer
  register: enroller_timer_there
  when: enroller_publish | length == 0

- name: Disable publishing
  when: enroller_publish | length == 0 and enroller_timer_there.stat.exists
  block:
    - name: Stop the timer
      ansible.builtin.systemd_service:
        name: fleetfed-enroller-publish.timer
        state: stopped
        enabled: false

    - name: Remove timer and unit
      ansible.builtin.file:
        path: /etc/systemd/system/fleetfed-enroller-publish.{{ item }}
        state: absent
      loop:
        - timer
        - service
      notify: Reload systemd
