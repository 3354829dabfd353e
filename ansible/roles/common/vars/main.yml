---
# Listed in restart order. `status` supports --healthy if the release is new enough.
common_programs:
  - name: fleetfed-enroller
    group: enrollers
  - name: fleetfed-coordinator
    group: coordinators
    status: fleetfed coordinator status
    settings: coordinator.toml
  - name: fleetfed-gateway
    group: gateways
    status: fleetfed-gateway status
    settings: gateway.toml
  - name: fleetfed-device
    group: devices
    status: fleetfed-device status
    settings: device.toml
common_unhealthy: |
  set -eu
  state=$(systemctl is-active "$1" || true)
  test "$state" = active || { echo "$1 is $state: see journalctl -u $1"; exit 1; }
  test -n "$2" || exit 0
  cd /var/lib/"$1"
  if "$3"/current/bin/$2 --help 2>/dev/null | grep -q -e --healthy; then
    exec runuser -u "$1" -- "$3"/current/bin/$2 --config "$4" --healthy
  fi
