---
broker_list_names:
  - ca.pem
  - crl.pem
  - acl
broker_base:
  host: "{{ broker_address }}"
  port: "{{ broker_port | int }}"
  tls:
    ca: "{{ broker_files }}/ca.pem"
    cert: /etc/fleetfed/broker/identity/tls/cert.pem
    key: /etc/fleetfed/broker/identity/tls/key.pem
    crl: "{{ broker_files }}/crl.pem"
  limits: "{{ broker_limits }}"
