---
- name: Check the names
  ansible.builtin.assert:
    that:
      - device_id is match('^d-[a-z0-9_-]{1,46}$')
      - device_site is match('^[a-z0-9_-]{1,48}$')
      - device_owner is match('^[a-z0-9_-]{1,48}$')
    fail_msg: "{{ device_id }}: ids, sites and owners must match [a-z0-9_-]{1,48}. A device id must start with d-"
    quiet: true

- name: Locate the authority
  ansible.builtin.include_role:
    name: fleetfed.fleet.pki
    tasks_from: place
    public: true

- name: Create the account
  ansible.builtin.include_role:
    name: fleetfed.fleet.common
    tasks_from: account
  vars:
    common_account: fleetfed-device
    common_account_mode: "0710"

- name: Copy the examples
  ansible.builtin.copy:
    src: "{{ device_data }}"
    dest: "{{ device_home }}/data.npz"
    owner: fleetfed-device
    group: fleetfed-device
    mode: "0600"
  when: device_data | length > 0
  notify: Restart the device

- name: Copy the examples of named tasks
  ansible.builtin.copy:
    src: "{{ item.value }}"
    dest: "{{ device_home }}/data.{{ item.key }}.npz"
    owner: fleetfed-device
    group: fleetfed-device
    mode: "0600"
  loop: "{{ device_task_data | dict2items }}"
  notify: Restart the device

- name: Prepare the connection to the broker
  ansible.builtin.include_role:
    name: fleetfed.fleet.common
    tasks_from: connection
  vars:
    common_connection:
      settings: "{{ {'host': device_broker_host, 'port': device_broker_port} | combine(device_broker) }}"
      secrets: "{{ device_home }}/broker"
      owner: fleetfed-device

- name: Write the configuration
  ansible.builtin.template:
    src: device.toml.j2
    dest: "{{ device_home }}/device.toml"
    owner: fleetfed-device
    group: fleetfed-device
    mode: "0600"
    validate: >-
      {{ common_prefix }}/current/bin/python -c "import pathlib, sys; from fleetfed.device.config import load;
      load(pathlib.Path(sys.argv[1]))" %s
  notify: Restart the device

- name: Write the unit
  ansible.builtin.include_role:
    name: fleetfed.fleet.common
    tasks_from: service
  vars:
    common_service:
      name: fleetfed-device
      description: FleetFed device
      user: fleetfed-device
      wants: fleetfed-device-enroll.service
      after: fleetfed-device-enroll.service
      unit:
        - ConditionPathExists={{ device_home }}/identity/fleet.toml
      exec: "{{ common_prefix }}/current/bin/fleetfed-device run --config {{ device_home }}/device.toml"
      memory: "{{ device_memory }}"
      # The device's other processes take priority when memory is low.
      oom: 500
      devices: "{{ device_accelerators }}"
      # Its group can traverse to the released model, but cannot read anything else.
      state_mode: "0710"
      service:
        - CPUWeight=50
        # The OOM killer ends the training process. That costs one round, and must not stop the service.
        - OOMPolicy=continue
      notify: Restart the device

- name: Let applications use the model
  ansible.builtin.include_tasks: application.yml

- name: Enroll it
  ansible.builtin.include_tasks: enroll.yml

- name: Apply pending changes
  ansible.builtin.meta: flush_handlers

- name: Verify that it is running
  ansible.builtin.include_role:
    name: fleetfed.fleet.common
    tasks_from: healthy
  vars:
    common_healthy: fleetfed-device
