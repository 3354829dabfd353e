# A whole fleet on one machine: the cloud, two edge sites, and simulated devices with `--profile demo`.
#
#   docker compose --profile demo up --detach --build
#   docker compose exec operator fleetfed round watch
#
# See docs/how-to/containers.md. Every secret is a file in a volume that only its owner's container mounts, read-only.
# The one-shot service `keys` creates them. The FleetFed images are built from ./Dockerfile.

# The owners' policy, which `keys` signs. A site has only three devices here, so the cohort is below the default of five.
x-policy: &policy
  FLEETFED_POLICY: ${FLEETFED_POLICY:-modes=secure minimum_cohort=3}
  FLEETFED_MODEL: ${FLEETFED_MODEL:-}
  FLEETFED_TASKS: ${FLEETFED_TASKS:-}

x-service: &service
  restart: unless-stopped
  read_only: true
  cap_drop: [ALL]
  security_opt: ["no-new-privileges:true"]
  tmpfs: ["/tmp:mode=1777,size=16m"]
  logging: &logging
    driver: json-file
    options: {max-size: 10m, max-file: "3"}

x-build: &build
  context: .
  args:
    BASE_IMAGE: ${BASE_IMAGE:-debian:bookworm-slim}

x-broker: &broker
  <<: *service
  image: fleetfed/broker:${FLEETFED_TAG:-0.3.0}
  build: {<<: *build, target: broker}
  mem_limit: 256m
  cpus: 1.0
  pids_limit: 32
  ulimits: {nofile: 16384}
  depends_on: {keys: {condition: service_completed_successfully}}
  healthcheck: &often {interval: 2s, timeout: 3s, retries: 15, start_period: 5m}

x-gateway: &gateway
  <<: *service
  image: fleetfed/gateway:${FLEETFED_TAG:-0.3.0}
  build: {<<: *build, target: gateway}
  mem_limit: 512m
  cpus: 1.0
  pids_limit: 64

x-device: &device
  <<: *service
  image: fleetfed/device:${FLEETFED_TAG:-0.3.0}
  build: {<<: *build, target: device}
  profiles: [demo]
  # A changed label makes `up` restart the device, which then joins the tasks.
  labels: {FLEETFED_TASKS: "${FLEETFED_TASKS:-}"}
  mem_limit: 768m  # data.max_mib, and 256 MiB for the device and its training process
  cpus: 0.5
  pids_limit: 64

services:
  # --- Setup: keys, trust metadata, access lists, settings and demo data. Existing keys and data are kept ----------------
  keys:
    image: fleetfed/coordinator:${FLEETFED_TAG:-0.3.0}
    build: {<<: *build, target: coordinator}
    # Only this service needs these permissions, to set the owner of each container's files.
    user: "0:0"
    cap_drop: [ALL]
    cap_add: [CHOWN, DAC_OVERRIDE, FOWNER]
    security_opt: ["no-new-privileges:true"]
    read_only: true
    tmpfs: ["/tmp:mode=1777,size=64m"]
    network_mode: none
    restart: "no"
    mem_limit: 512m
    entrypoint: [python3, /compose/setup.py]
    command: []
    environment: *policy
    logging: *logging
    volumes:
      - ./deploy/compose:/compose:ro
      - keys:/fleet/keys
      - cloud-broker:/fleet/cloud-broker
      - coordinator:/fleet/coordinator
      - operator:/fleet/operator
      - db:/fleet/db
      - grafana-password:/fleet/grafana
      - north-broker:/fleet/north-broker
      - north-gateway:/fleet/north-gateway
      - north-device-1:/fleet/north-device-1
      - north-device-2:/fleet/north-device-2
      - north-device-3:/fleet/north-device-3
      - south-broker:/fleet/south-broker
      - south-gateway:/fleet/south-gateway
      - south-device-1:/fleet/south-device-1
      - south-device-2:/fleet/south-device-2
      - south-device-3:/fleet/south-device-3

  # --- The cloud ---------------------------------------------------------------------------------------------------------
  cloud-broker:
    <<: *broker
    networks: [cloud, north-uplink, south-uplink]
    volumes: ["cloud-broker:/etc/fleetfed:ro"]

  coordinator:
    <<: *service
    image: fleetfed/coordinator:${FLEETFED_TAG:-0.3.0}
    build: {<<: *build, target: coordinator}
    networks: [cloud]
    volumes: ["coordinator:/etc/fleetfed:ro", "coordinator-state:/var/lib/fleetfed"]
    mem_limit: 1g
    cpus: 2.0
    pids_limit: 128
    # A changed label makes `up` restart the coordinator, which then publishes the new policy.
    labels: *policy
    depends_on:
      keys: {condition: service_completed_successfully}
      cloud-broker: {condition: service_healthy}
      postgres: {condition: service_healthy}

  # For `docker compose exec operator fleetfed …`; it holds the operator's key and is otherwise idle.
  operator:
    <<: *service
    image: fleetfed/coordinator:${FLEETFED_TAG:-0.3.0}
    build: {<<: *build, target: coordinator}
    networks: [cloud]
    entrypoint: [python3, -c, "import signal; signal.signal(signal.SIGTERM, lambda *_: exit()); signal.pause()"]
    command: []
    environment: {FLEETFED_CONFIG: /etc/fleetfed/operator.toml}
    healthcheck: {disable: true}
    # Writable, because the last command's sequence number is stored next to the key.
    volumes: ["operator:/etc/fleetfed", "operator-state:/var/lib/fleetfed"]
    working_dir: /var/lib/fleetfed  # writable, for `model export`
    mem_limit: 512m
    pids_limit: 32
    depends_on: {keys: {condition: service_completed_successfully}}

  postgres:
    image: postgres:15-bookworm
    restart: unless-stopped
    networks: [cloud]
    environment:
      POSTGRES_DB: fleetfed
      POSTGRES_USER: fleetfed
      POSTGRES_PASSWORD_FILE: /etc/fleetfed/password
    volumes: ["db:/etc/fleetfed:ro", "postgres:/var/lib/postgresql/data"]
    security_opt: ["no-new-privileges:true"]
    shm_size: 128m
    mem_limit: 512m
    cpus: 1.0
    pids_limit: 128
    depends_on: {keys: {condition: service_completed_successfully}}
    healthcheck: {<<: *often, test: [CMD, pg_isready, --host=127.0.0.1, --username=fleetfed, --dbname=fleetfed]}
    logging: *logging

  prometheus:
    image: prom/prometheus:v2.53.0
    restart: unless-stopped
    # It joins the sites' networks to scrape their gateways, as it would through a tunnel.
    networks: [cloud, north, south, front]
    ports: ["127.0.0.1:${PROMETHEUS_PORT:-9090}:9090"]
    command: [--config.file=/etc/prometheus/prometheus.yml, --storage.tsdb.path=/prometheus, --storage.tsdb.retention.time=15d]
    volumes:
      - ./deploy/compose/prometheus.yml:/etc/prometheus/prometheus.yml:ro
      - ./deploy/monitoring/alerts.yml:/etc/prometheus/alerts.yml:ro
      - prometheus:/prometheus
    read_only: true
    cap_drop: [ALL]
    security_opt: ["no-new-privileges:true"]
    mem_limit: 512m
    cpus: 1.0
    pids_limit: 64
    logging: *logging

  grafana:
    image: grafana/grafana:11.1.0
    restart: unless-stopped
    networks: [cloud, front]
    ports: ["127.0.0.1:${GRAFANA_PORT:-3000}:3000"]
    environment: {GF_SECURITY_ADMIN_PASSWORD__FILE: /run/fleetfed/password, GF_ANALYTICS_REPORTING_ENABLED: "false"}
    volumes:
      - ./deploy/monitoring/provisioning/datasources:/etc/grafana/provisioning/datasources:ro
      - ./deploy/monitoring/provisioning/dashboards:/etc/grafana/provisioning/dashboards:ro
      - ./deploy/monitoring/dashboards:/etc/grafana/fleetfed:ro
      - grafana-password:/run/fleetfed:ro
      - grafana:/var/lib/grafana
    cap_drop: [ALL]
    security_opt: ["no-new-privileges:true"]
    mem_limit: 512m
    cpus: 1.0
    pids_limit: 128
    depends_on: {prometheus: {condition: service_started}, keys: {condition: service_completed_successfully}}
    logging: *logging

  # --- Site north --------------------------------------------------------------------------------------------------------
  north-broker:
    <<: *broker
    networks: {north: {aliases: [broker]}}
    volumes: ["north-broker:/etc/fleetfed:ro"]

  north-gateway:
    <<: *gateway
    networks: [north, north-uplink]
    volumes: ["north-gateway:/etc/fleetfed:ro", "north-gateway-state:/var/lib/fleetfed"]
    depends_on: {north-broker: {condition: service_healthy}}

  north-device-1: &north-device
    <<: *device
    networks: [north]
    depends_on: {north-broker: {condition: service_healthy}}
    volumes: ["north-device-1:/etc/fleetfed:ro", "north-device-1-state:/var/lib/fleetfed"]
  north-device-2:
    <<: *north-device
    volumes: ["north-device-2:/etc/fleetfed:ro", "north-device-2-state:/var/lib/fleetfed"]
  north-device-3:
    <<: *north-device
    volumes: ["north-device-3:/etc/fleetfed:ro", "north-device-3-state:/var/lib/fleetfed"]

  # --- Site south --------------------------------------------------------------------------------------------------------
  south-broker:
    <<: *broker
    networks: {south: {aliases: [broker]}}
    volumes: ["south-broker:/etc/fleetfed:ro"]

  south-gateway:
    <<: *gateway
    networks: [south, south-uplink]
    volumes: ["south-gateway:/etc/fleetfed:ro", "south-gateway-state:/var/lib/fleetfed"]
    depends_on: {south-broker: {condition: service_healthy}}

  south-device-1: &south-device
    <<: *device
    networks: [south]
    depends_on: {south-broker: {condition: service_healthy}}
    volumes: ["south-device-1:/etc/fleetfed:ro", "south-device-1-state:/var/lib/fleetfed"]
  south-device-2:
    <<: *south-device
    volumes: ["south-device-2:/etc/fleetfed:ro", "south-device-2-state:/var/lib/fleetfed"]
  south-device-3:
    <<: *south-device
    volumes: ["south-device-3:/etc/fleetfed:ro", "south-device-3-state:/var/lib/fleetfed"]

# Sites cannot reach each other, and in the cloud they reach only the broker. Only `front` has external access.
networks:
  cloud: {internal: true}
  north: {internal: true}
  south: {internal: true}
  north-uplink: {internal: true}
  south-uplink: {internal: true}
  front: {}

volumes:
  # Settings and identities, written by `keys`.
  keys: {}
  cloud-broker: {}
  coordinator: {}
  operator: {}
  db: {}
  grafana-password: {}
  north-broker: {}
  north-gateway: {}
  north-device-1: {}
  north-device-2: {}
  north-device-3: {}
  south-broker: {}
  south-gateway: {}
  south-device-1: {}
  south-device-2: {}
  south-device-3: {}
  # Persistent state.
  coordinator-state: {}
  operator-state: {}
  postgres: {}
  prometheus: {}
  grafana: {}
  north-gateway-state: {}
  north-device-1-state: {}
  north-device-2-state: {}
  north-device-3-state: {}
  south-gateway-state: {}
  south-device-1-state: {}
  south-device-2-state: {}
  south-device-3-state: {}
