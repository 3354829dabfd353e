---
hub_arguments: >-
  {{ ['--hub'] | product([hub_address] + hub_other_names) | flatten
     + ['--port', hub_port, '--broker-port', hub_broker_port, '--existing-broker', hub_existing_broker] }}
hub_own_addresses:
  - host: "{{ hub_address }}"
    port: "{{ hub_settings.port | default(hub_port) }}"
    variable: hub_address or hub_port
    user: fleetfed-enroller
    may_be_low: false
    must_be_local: "{{ operator_has_fleet and hub_address | lower != operator_network.hub | urlsplit('hostname') and not common_behind_nat | bool }}"
  - host: "{{ hub_address }}"
    port: "{{ hub_broker_settings.port | default(hub_broker_port) }}"
    variable: hub_broker_port
    user: fleetfed-broker
    may_be_low: true
    must_be_local: false
hub_operator:
  identity: keys/identities/operator
  hub: https://{{ hub_address | fleetfed.fleet.with_port(hub_port) }}
  broker: "{{ {'host': hub_existing_broker or hub_address, 'port': hub_broker_port | int} | combine(operator_connection, operator_broker) }}"
hub_enroller:
  monitoring: "{{ {'listen': hub_metrics} if hub_metrics else {} }}"
  broker:
    out: broker
    topic_prefix: "{{ fleetfed_broker_topic_prefix | default('') }}"
