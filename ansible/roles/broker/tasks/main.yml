---
- name: Keep Debian's default instance from starting
  ansible.builtin.systemd_service:
    name: mosquitto
    masked: true

- name: Install Mosquitto
  ansible.builtin.apt:
    name:
      - mosquitto
      - passwd
    state: present
    update_cache: true
    cache_valid_time: 86400
    install_recommends: false

- name: Locate the authority
  ansible.builtin.include_role:
    name: fleetfed.fleet.pki
    tasks_from: place
    public: true

- name: Create the directories
  ansible.builtin.file:
    path: "{{ item.path }}"
    state: directory
    owner: root
    group: "{{ item.group }}"
    mode: "{{ item.mode }}"
  loop:
    - path: /etc/fleetfed
      group: root
      mode: "0755"
    - path: /etc/fleetfed/broker
      group: mosquitto
      mode: "0750"
  loop_control:
    label: "{{ item.path }}"

- name: Copy the identity
  ansible.builtin.include_role:
    name: fleetfed.fleet.pki
    tasks_from: identity
  vars:
    pki_base: "{{ broker_id }}"
    pki_to: /etc/fleetfed/broker/identity
    pki_owner: mosquitto
    pki_notify: Restart the broker

- name: Deploy the configuration
  ansible.builtin.include_tasks: settings.yml

- name: Copy the lists
  ansible.builtin.include_tasks: lists.yml

- name: Write the reload units
  ansible.builtin.template:
    src: "{{ item }}.j2"
    dest: /etc/systemd/system/fleetfed-broker-{{ item }}
    owner: root
    group: root
    mode: "0644"
  loop:
    - reload.service
    - reload.path
  register: broker_reload_units

- name: Write the unit
  ansible.builtin.include_role:
    name: fleetfed.fleet.common
    tasks_from: service
  vars:
    common_service:
      name: fleetfed-broker
      description: FleetFed broker (Mosquitto)
      user: mosquitto
      state: fleetfed-broker
      exec: /usr/sbin/mosquitto -c /etc/fleetfed/broker/mosquitto.conf
      watchdog: 0
      memory: "{{ broker_memory }}"
      service:
        - RuntimeDirectory=fleetfed-broker
        # The CAs that it started with. A CA change needs a restart, and other changes need only a signal.
        - ExecStartPre=/bin/cp {{ broker_files }}/ca.pem /run/fleetfed-broker/ca.pem
        - ExecReload=/bin/kill -HUP $MAINPID
        - LimitNOFILE=65536
      notify: Restart the broker

- name: Apply pending changes
  ansible.builtin.meta: flush_handlers

- name: Watch for new lists
  ansible.builtin.systemd_service:
    name: fleetfed-broker-reload.path
    state: "{{ 'restarted' if broker_reload_units is changed else 'started' }}"
    enabled: true
    daemon_reload: true

- name: Verify that it is running
  ansible.builtin.include_role:
    name: fleetfed.fleet.common
    tasks_from: healthy
  vars:
    common_healthy: fleetfed-broker
