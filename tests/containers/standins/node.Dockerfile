# What tests/kubernetes/node.sh needs from Debian.
FROM fleetfed/base:test
RUN apt-get update \
 && apt-get install --yes --no-install-recommends containerd containernetworking-plugins iproute2 iptables openssl runc \
 && rm -rf /var/lib/apt/lists/*
