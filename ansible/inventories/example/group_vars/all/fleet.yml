---
fleetfed_fleet: acme
fleetfed_broker_host: mqtt.example.org
fleetfed_enrolment_url: https://enroll.example.org:8443

# The signed policy enforces secure aggregation over at least five devices per site. To weaken it, choose one:
# fleetfed_policy: {minimum_cohort: 3}
# fleetfed_policy: {modes: [plain]}

# The source tree that the wheel is built from; or common_wheel, a wheel that is there.
common_source: "{{ inventory_dir }}/../../.."
