---
gateway_on_hub: "{{ 'hubs' in group_names and not hub_existing_broker | default('') }}"
gateway_shared_broker:
  gateway:
    # The hub's public name may lead to a firewall.
    broker: "{{ operator_connection | combine({'host': 'localhost'} if gateway_on_hub else {}) }}"
    # The parent may have its own broker.
    upstream: "{{ {'broker': operator_connection} if gateway_upstream else none }}"
gateway_own_broker:
  broker: "{{ operator_connection | dict2items | selectattr('key', 'match', 'proxy') | items2dict | combine(gateway_broker_settings) }}"
  gateway:
    broker: "{{ operator_connection | dict2items | selectattr('key', 'search', '_prefix') | items2dict }}"
    upstream:
      broker: "{{ operator_connection }}"
gateway_own_address:
  host: "{{ (gateway_broker | fleetfed.fleet.split_address)[0] }}"
  port: "{{ gateway_broker_settings.port | default((gateway_broker | fleetfed.fleet.split_address)[1]) }}"
  variable: gateway_broker
  user: "{{ '10001' if gateway_image else 'fleetfed-broker' }}"
  may_be_low: "{{ not gateway_image }}"
  # A mistyped IP address resolves too.
  must_be_local: "{{ gateway_has_new_host and not common_behind_nat | bool }}"
gateway_has_new_host: >-
  {{ gateway_difference.id != '' and (gateway_broker | fleetfed.fleet.split_address)[0] != operator_network.brokers[gateway_site].host | default('') }}
gateway_base:
  gateway:
    monitoring: "{{ {'listen': gateway_metrics} if gateway_metrics else {} }}"
