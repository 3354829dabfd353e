---
hub_arguments: >-
  {{ ['--hub'] | product([hub_address] + hub_other_names) | flatten
     + ['--port', hub_port, '--broker-port', hub_broker_port, '--existing-broker', hub_existing_broker] }}
hub_operator:
  identity: keys/identities/operator
  hub: https://{{ hub_address | fleetfed.fleet.with_port(hub_port) }}
  broker: "{{ {'host': hub_existing_broker or hub_address, 'port': hub_broker_port | int} | combine(operator_connection, operator_broker) }}"
hub_enroller:
  monitoring: "{{ {'listen': hub_metrics} if hub_metrics else {} }}"
  broker:
    out: broker
    topic_prefix: "{{ fleetfed_broker_topic_prefix | default('') }}"
