---
fleetfed_fleet: acme
fleetfed_broker_host: mqtt.example.org
fleetfed_enrollment_url: https://enroll.example.org:8443

# Every setting NAME of [broker] is a variable fleetfed_broker_NAME. For a broker that you already have, leave the group
# `brokers` empty and set, for example:
# fleetfed_broker_port: 443
# fleetfed_broker_websocket: /mqtt
# fleetfed_broker_system_ca: true
# fleetfed_broker_client_certificate: false
# fleetfed_broker_username: acme
# fleetfed_broker_password: "{{ vault_broker_password }}"
# fleetfed_broker_topic_prefix: acme
# fleetfed_broker_client_id_prefix: acme-

# The signed policy enforces secure aggregation over at least five devices per site. To weaken it, choose one:
# fleetfed_policy: {minimum_cohort: 3}
# fleetfed_policy: {modes: [plain]}

# The source tree to build the wheel from. To use a prebuilt wheel, set common_wheel instead.
common_source: "{{ inventory_dir }}/../../.."
