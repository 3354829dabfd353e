---
monitoring_prometheus: "{{ inventory_hostname == groups['monitoring'] | default([inventory_hostname]) | first }}"
monitoring_address: "{{ ansible_host | default(inventory_hostname) }}"
monitoring_listen: 127.0.0.1:9090
monitoring_node_listen: 0.0.0.0:9100
monitoring_retention: 30d
monitoring_alerts: fleetfed.rules
monitoring_alertmanagers: ["localhost:9093"]
monitoring_targets: []
