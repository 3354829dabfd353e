---
- name: Create the account
  ansible.builtin.include_role:
    name: fleetfed.fleet.common
    tasks_from: account
  vars:
    common_account: fleetfed-gateway

- name: Copy the identity
  ansible.builtin.include_role:
    name: fleetfed.fleet.pki
    tasks_from: identity
  vars:
    pki_base: "{{ gateway_id }}"
    pki_to: /var/lib/fleetfed-gateway/identity
    pki_owner: fleetfed-gateway
    pki_notify: Restart the gateway

- name: Prepare the connection to the upstream broker
  ansible.builtin.include_role:
    name: fleetfed.fleet.common
    tasks_from: connection
  vars:
    common_connection:
      settings: "{{ {'port': 8883} | combine(gateway_upstream_broker) }}"
      secrets: /var/lib/fleetfed-gateway/upstream
      owner: fleetfed-gateway
  when: gateway_upstream_broker | length > 0

- name: Save the upstream settings
  ansible.builtin.set_fact:
    gateway_above: "{{ common_broker if gateway_upstream_broker else none }}"

- name: Prepare the connection to the broker
  ansible.builtin.include_role:
    name: fleetfed.fleet.common
    tasks_from: connection
  vars:
    common_connection:
      settings: "{{ {'host': gateway_broker_host, 'port': gateway_broker_port} | combine(gateway_broker) }}"
      secrets: /var/lib/fleetfed-gateway/broker
      owner: fleetfed-gateway

- name: Write the configuration
  ansible.builtin.template:
    src: gateway.toml.j2
    dest: /var/lib/fleetfed-gateway/gateway.toml
    owner: fleetfed-gateway
    group: fleetfed-gateway
    mode: "0600"
    validate: >-
      {{ common_prefix }}/current/bin/python -c "import pathlib, sys; from fleetfed.gateway.config import load;
      load(pathlib.Path(sys.argv[1]))" %s
  notify: Restart the gateway

- name: Write the unit
  ansible.builtin.include_role:
    name: fleetfed.fleet.common
    tasks_from: service
  vars:
    common_service:
      name: fleetfed-gateway
      description: FleetFed gateway of site {{ gateway_site }}
      user: fleetfed-gateway
      after: fleetfed-broker.service
      exec: "{{ common_prefix }}/current/bin/fleetfed-gateway run --config /var/lib/fleetfed-gateway/gateway.toml"
      memory: "{{ gateway_memory }}"
      notify: Restart the gateway

- name: Apply pending changes
  ansible.builtin.meta: flush_handlers

- name: Verify that it is running
  ansible.builtin.include_role:
    name: fleetfed.fleet.common
    tasks_from: healthy
  vars:
    common_healthy: fleetfed-gateway
