# A fleet's servers on one machine, and three simulated devices with `--profile demo`. See docs/how-to/containers.md.
#
#   docker compose --profile demo up --build      # prints the dashboard's address
#
# For devices on other machines, set FLEETFED_HUB to this machine's name or address before the first start.

x-confined: &confined
  restart: unless-stopped
  read_only: true
  cap_drop: [ALL]
  security_opt: ["no-new-privileges:true"]
  tmpfs: ["/tmp:mode=1777,size=64m"]
  mem_limit: 1g
  pids_limit: 256
  logging: {driver: json-file, options: {max-size: 10m, max-file: "3"}}

x-member: &member
  <<: *confined
  image: fleetfed/coordinator:${FLEETFED_TAG:-0.6.0}
  build: {context: ., target: coordinator, args: &base {BASE_IMAGE: "${BASE_IMAGE:-debian:bookworm-slim}"}}
  entrypoint: [sh, /compose/member.sh]

x-device: &device
  <<: *member
  image: fleetfed/device:${FLEETFED_TAG:-0.6.0}
  build: {context: ., target: device, args: *base}
  profiles: [demo]

services:
  # Creates the fleet, keeps its keys and serves the dashboard. Run commands with `docker compose exec operator fleetfed …`.
  operator:
    <<: *member
    entrypoint: [sh, /compose/operator.sh]
    working_dir: /var/lib/fleetfed
    stop_signal: SIGINT
    healthcheck: {disable: true}
    environment:
      FLEETFED_HUB: ${FLEETFED_HUB:-localhost}
      HUB_PORT: ${HUB_PORT:-8443}
      BROKER_PORT: ${BROKER_PORT:-8883}
      DASHBOARD_PORT: ${DASHBOARD_PORT:-8765}
      INIT: ${FLEETFED_INIT:-demo --model digits --validation /compose/digits/validation.npz --minimum-cohort 3}
    ports: ["127.0.0.1:${DASHBOARD_PORT:-8765}:${DASHBOARD_PORT:-8765}"]
    volumes:
      - &files ./deploy/compose:/compose:ro
      - operator:/var/lib/fleetfed
      - for-hub:/outbox/hub
      - for-coordinator:/outbox/coordinator
      - for-devices:/outbox/devices

  # The enrollment service, the broker and the gateway of the site `main`.
  hub:
    <<: *member
    ports: ["${HUB_PORT:-8443}:${HUB_PORT:-8443}", "${BROKER_PORT:-8883}:${BROKER_PORT:-8883}"]
    ulimits: {nofile: 16384}
    volumes: [*files, "for-hub:/inbox:ro", "hub:/var/lib/fleetfed"]

  coordinator:
    <<: *member
    volumes: [*files, "for-coordinator:/inbox:ro", "coordinator:/var/lib/fleetfed"]

  device-1:
    <<: *device
    command: --hardware device-1 --data /compose/digits/1.npz
    volumes: [*files, "for-devices:/inbox:ro", "device-1:/var/lib/fleetfed"]
  device-2:
    <<: *device
    command: --hardware device-2 --data /compose/digits/2.npz
    volumes: [*files, "for-devices:/inbox:ro", "device-2:/var/lib/fleetfed"]
  device-3:
    <<: *device
    command: --hardware device-3 --data /compose/digits/3.npz
    volumes: [*files, "for-devices:/inbox:ro", "device-3:/var/lib/fleetfed"]

  prometheus:
    <<: *confined
    image: prom/prometheus:v2.53.0
    profiles: [monitoring]
    ports: ["127.0.0.1:${PROMETHEUS_PORT:-9090}:9090"]
    entrypoint: [sh, /compose/prometheus.sh]
    command: --storage.tsdb.path=/prometheus
    environment:
      ALERTMANAGER: ${ALERTMANAGER:-}
    volumes: [*files, "./deploy/monitoring/alerts.yml:/etc/prometheus/alerts.yml:ro", "prometheus:/prometheus"]

  grafana:
    <<: *confined
    image: grafana/grafana:11.1.0
    profiles: [monitoring]
    ports: ["127.0.0.1:${GRAFANA_PORT:-3000}:3000"]
    # It has no accounts. Every user of this machine can view it, like Prometheus.
    environment:
      GF_AUTH_ANONYMOUS_ENABLED: "true"
      GF_SECURITY_DISABLE_INITIAL_ADMIN_CREATION: "true"
      GF_ANALYTICS_REPORTING_ENABLED: "false"
    volumes:
      - ./deploy/monitoring/provisioning:/etc/grafana/provisioning:ro
      - ./deploy/monitoring/dashboards:/etc/grafana/fleetfed:ro
      - grafana:/var/lib/grafana

volumes:
  for-hub: &in-memory {driver_opts: {type: tmpfs, device: tmpfs, o: "uid=10001,mode=0700"}}
  for-coordinator: *in-memory
  for-devices: *in-memory
  operator:
  hub:
  coordinator:
  device-1:
  device-2:
  device-3:
  prometheus:
  grafana:
