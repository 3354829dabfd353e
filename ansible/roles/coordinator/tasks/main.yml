---
- name: Check that only one coordinator can be active
  ansible.builtin.assert:
    that: coordinator_standby | bool or groups['coordinators'] | default([]) | length <= 1
    fail_msg: The group coordinators has several hosts. Set coordinator_standby to true (docs/how-to/standby.md).
    quiet: true

- name: Create the account
  ansible.builtin.include_role:
    name: fleetfed.fleet.common
    tasks_from: account
  vars:
    common_account: fleetfed-coordinator

- name: Copy the identity
  ansible.builtin.include_role:
    name: fleetfed.fleet.pki
    tasks_from: identity
  vars:
    pki_base: "{{ coordinator_id }}"
    pki_to: /var/lib/fleetfed-coordinator/identity
    pki_owner: fleetfed-coordinator
    pki_notify: Restart the coordinator

- name: Copy the first model
  ansible.builtin.copy:
    src: "{{ coordinator_model | splitext | first }}.{{ item }}"
    dest: /var/lib/fleetfed-coordinator/model.{{ item }}
    owner: fleetfed-coordinator
    group: fleetfed-coordinator
    mode: "0600"
  loop:
    - tflite
    - card
  when: coordinator_model | length > 0

- name: Copy the first models of named tasks
  ansible.builtin.copy:
    src: "{{ coordinator_task_models[item.0] | splitext | first }}.{{ item.1 }}"
    dest: /var/lib/fleetfed-coordinator/model.{{ item.0 }}.{{ item.1 }}
    owner: fleetfed-coordinator
    group: fleetfed-coordinator
    mode: "0600"
  loop: "{{ coordinator_task_models | product(['tflite', 'card']) }}"

- name: Use the built-in model
  ansible.builtin.shell:
    cmd: >-
      set -eu; cd {{ coordinator_shipped }};
      for each in tflite card; do
      install -o fleetfed-coordinator -g fleetfed-coordinator -m 0600 digits.$each
      /var/lib/fleetfed-coordinator/model.$each; done
    creates: /var/lib/fleetfed-coordinator/model.card
  when: coordinator_model | length == 0

- name: Copy the held-out examples
  ansible.builtin.copy:
    src: "{{ coordinator_validation }}"
    dest: /var/lib/fleetfed-coordinator/validation.npz
    owner: fleetfed-coordinator
    group: fleetfed-coordinator
    mode: "0600"
  when: coordinator_validation | length > 0
  notify: Restart the coordinator

- name: Write the database password
  ansible.builtin.copy:
    content: "*:*:*:*:{{ coordinator_database_password | regex_replace('([\\\\:])', '\\\\\\1') }}\n"
    dest: /etc/fleetfed/pgpass
    owner: fleetfed-coordinator
    group: fleetfed-coordinator
    mode: "0600"
  when: coordinator_database_password | length > 0
  no_log: true
  notify: Restart the coordinator

- name: Prepare the connection to the broker
  ansible.builtin.include_role:
    name: fleetfed.fleet.common
    tasks_from: connection
  vars:
    common_connection:
      settings: "{{ {'host': coordinator_broker_host, 'port': coordinator_broker_port} | combine(coordinator_broker) }}"
      secrets: /var/lib/fleetfed-coordinator/broker
      owner: fleetfed-coordinator

- name: Write the configuration
  ansible.builtin.template:
    src: coordinator.toml.j2
    dest: /var/lib/fleetfed-coordinator/coordinator.toml
    owner: fleetfed-coordinator
    group: fleetfed-coordinator
    mode: "0600"
    validate: >-
      {{ common_prefix }}/current/bin/python -c "import pathlib, sys; from fleetfed.cloud_coordinator.coordinator.config import
      CoordinatorConfig as C; C.load(pathlib.Path(sys.argv[1]))" %s
  notify: Restart the coordinator

- name: Write the unit
  ansible.builtin.include_role:
    name: fleetfed.fleet.common
    tasks_from: service
  vars:
    common_service:
      name: fleetfed-coordinator
      description: FleetFed coordinator
      user: fleetfed-coordinator
      after: fleetfed-broker.service
      exec: >-
        {{ common_prefix }}/current/bin/fleetfed coordinator run
        --config /var/lib/fleetfed-coordinator/coordinator.toml{{ ' --standby' if coordinator_standby | bool else '' }}
      memory: "{{ coordinator_memory }}"
      service: "{{ coordinator_store_access if coordinator_store.startswith('/') else [] }}"
      notify: Restart the coordinator

- name: Apply pending changes
  ansible.builtin.meta: flush_handlers

- name: Verify that it is running
  ansible.builtin.include_role:
    name: fleetfed.fleet.common
    tasks_from: healthy
  vars:
    common_healthy: fleetfed-coordinator
