---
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
    common_account: fleetfed-enroller

- name: Create the directory for broker files
  ansible.builtin.include_role:
    name: fleetfed.fleet.broker
    tasks_from: files
  vars:
    broker_files_owner: fleetfed-enroller

- name: Copy the authority's public files
  ansible.builtin.include_role:
    name: fleetfed.fleet.pki
    tasks_from: deliver
  vars:
    pki_from: "{{ pki_directory }}/enrollment/authority"
    pki_to: /var/lib/fleetfed-enroller/authority
    pki_owner: fleetfed-enroller
    pki_notify: Restart the enrollment service

- name: Copy the key publisher's identity
  ansible.builtin.include_role:
    name: fleetfed.fleet.pki
    tasks_from: identity
  vars:
    pki_base: "{{ enroller_operator }}"
    pki_to: /var/lib/fleetfed-enroller/operator
    pki_owner: fleetfed-enroller
    pki_notify: Restart the enrollment service

- name: Check whether the service's directory exists
  ansible.builtin.stat:
    path: /var/lib/fleetfed-enroller/enroll.toml
  register: enroller_directory

- name: Create the service's directory
  when: not enroller_directory.stat.exists
  block:
    - name: Copy the identity
      ansible.builtin.include_role:
        name: fleetfed.fleet.pki
        tasks_from: identity
      vars:
        pki_base: "{{ enroller_id }}"
        pki_to: /var/lib/fleetfed-enroller/issued
        pki_owner: fleetfed-enroller
        pki_notify: Restart the enrollment service

    - name: Create the device registry and CA
      ansible.builtin.command:
        argv:
          - runuser
          - -u
          - fleetfed-enroller
          - --
          - "{{ common_prefix }}/current/bin/fleetfed-enroll"
          - init
          - --identity
          - /var/lib/fleetfed-enroller/issued
          - --dir
          - /var/lib/fleetfed-enroller
        creates: /var/lib/fleetfed-enroller/enroll.toml

    - name: Remove the copy
      ansible.builtin.file:
        path: /var/lib/fleetfed-enroller/issued
        state: absent

- name: Write the configuration
  ansible.builtin.template:
    src: enroll.toml.j2
    dest: /var/lib/fleetfed-enroller/enroll.toml
    owner: fleetfed-enroller
    group: fleetfed-enroller
    mode: "0600"
  notify: Restart the enrollment service

- name: Prepare the connection to the broker
  ansible.builtin.include_role:
    name: fleetfed.fleet.common
    tasks_from: connection
  vars:
    common_connection:
      settings: "{{ {'host': enroller_broker_host, 'port': enroller_broker_port} | combine(enroller_broker) }}"
      secrets: /var/lib/fleetfed-enroller/broker
      owner: fleetfed-enroller

- name: Write the operator's settings
  ansible.builtin.template:
    src: operator.toml.j2
    dest: /var/lib/fleetfed-enroller/operator.toml
    owner: fleetfed-enroller
    group: fleetfed-enroller
    mode: "0600"

- name: Write the unit
  ansible.builtin.include_role:
    name: fleetfed.fleet.common
    tasks_from: service
  vars:
    common_service:
      name: fleetfed-enroller
      description: FleetFed enrollment service
      user: fleetfed-enroller
      exec: "{{ common_prefix }}/current/bin/fleetfed-enroll run --dir /var/lib/fleetfed-enroller"
      memory: "{{ enroller_memory }}"
      # The broker is in the directory's group, so it can read these files.
      umask: "0027"
      service:
        - ReadWritePaths=/var/lib/fleetfed-broker-files
      notify: Restart the enrollment service

- name: Schedule publishing revocations as trust metadata
  ansible.builtin.include_tasks: publish.yml

- name: Apply pending changes
  ansible.builtin.meta: flush_handlers

- name: Verify that it is running
  ansible.builtin.include_role:
    name: fleetfed.fleet.common
    tasks_from: healthy
  vars:
    common_healthy: fleetfed-enroller
