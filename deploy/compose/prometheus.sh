#!/bin/sh
# Start Prometheus, and let it send alerts to $ALERTMANAGER, if that is set. Its configuration cannot read a variable.
set -e
config=${TMPDIR:-/tmp}/prometheus.yml
cat "$(dirname "$0")/prometheus.yml" >"$config"
if [ -n "$ALERTMANAGER" ]; then
    echo "alerting: {alertmanagers: [{static_configs: [{targets: ['$ALERTMANAGER']}]}]}" >>"$config"
fi
exec prometheus --config.file="$config" "$@"
