global:
  scrape_interval: 15s
  evaluation_interval: 15s

rule_files: [/etc/prometheus/alerts.yml]

scrape_configs:
  - job_name: fleetfed
    static_configs:
      - targets: ["coordinator:9464"]
        labels: {role: coordinator}
      - targets: ["hub:9465"]
        labels: {role: gateway, site: main}
  - job_name: prometheus
    static_configs:
      - targets: ["localhost:9090"]
