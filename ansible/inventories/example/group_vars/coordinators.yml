---
coordinator_settings:
  rounds:
    deadline: 600.0
    expires: 900.0
# With PostgreSQL:
# coordinator_database_password: "{{ vault_coordinator_database_password }}"
# coordinator_settings:
#   storage:
#     database: postgresql+psycopg://fleetfed@db/fleetfed?passfile=/etc/fleetfed/pgpass
# For the monitoring group. Metrics have no TLS or password, so allow only the Prometheus host through the firewall.
coordinator_metrics: 0.0.0.0:9464
