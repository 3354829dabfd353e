---
argument_specs:
  main:
    short_description: Node exporters from Debian, and one Prometheus
    options:
      monitoring_prometheus:
        type: bool
        default: "{{ inventory_hostname == groups['monitoring'] | default([inventory_hostname]) | first }}"
        description: Whether this host runs Prometheus; by default, the group's first host does.
      monitoring_address:
        type: str
        default: "{{ ansible_host | default(inventory_hostname) }}"
        description: How Prometheus reaches this host; read from the inventory.
      monitoring_listen:
        type: str
        default: 127.0.0.1:9090
        description: Where Prometheus listens; it requires no password.
      monitoring_node_listen:
        type: str
        default: 0.0.0.0:9100
        description: Where node exporters listen.
      monitoring_retention:
        type: str
        default: 30d
        description: How long samples are kept.
      monitoring_alerts:
        type: str
        default: fleetfed.rules
        description: The collection's alert rules, or the absolute path of other rules on the control node. If it is empty, none are loaded.
      monitoring_alertmanagers:
        type: list
        elements: str
        default: ["localhost:9093"]
        description: The Alertmanagers that get the alerts, as C(host:port). The role installs none.
      monitoring_targets:
        type: list
        elements: str
        default: []
        description: >-
          Additional scrape targets, as C(host:port). Hosts with C(coordinator_metrics), C(gateway_metrics) or
          C(hub_metrics) in the inventory are added automatically.
