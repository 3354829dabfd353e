#!/bin/sh
# Create the fleet at the first start, hand each container its invitation, and serve the dashboard.
set -eu
umask 077
trap exit INT
config=$HOME/.config/fleetfed/operator.toml

hand_over() { cp "$1.invitation" "/outbox/$1/new" && mv "/outbox/$1/new" "/outbox/$1/invitation"; }

# shellcheck disable=SC2086 # one argument per word
[ -e "$config" ] || fleetfed init $INIT --hub "$FLEETFED_HUB" --hub hub --port "$HUB_PORT" --broker-port "$BROKER_PORT" >/dev/null
# Containers reach the hub by the name of its service.
sed -i -e "s|^hub = .*|hub = \"https://hub:$HUB_PORT\"|" -e 's|^host = .*|host = "hub"|' "$config"
hand_over hub
hand_over coordinator

echo "Waiting for the hub and the coordinator."
until fleetfed round status --timeout 120 >/dev/null; do sleep 2; done
[ -s devices.invitation ] || fleetfed invite device --hub hub --count 3 --valid-for 365d >devices.invitation
hand_over devices

exec fleetfed dashboard --all-interfaces --port "$DASHBOARD_PORT"
