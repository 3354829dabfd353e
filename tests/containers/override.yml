services:
  prometheus:
    image: fleetfed/prometheus:test
