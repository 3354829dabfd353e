#!/bin/sh
# Wait for this container's invitation from operator.sh, and join. The arguments are options of `fleetfed join`.
trap exit TERM
until [ -e /inbox/invitation ]; do sleep 0.5; done
exec fleetfed join /inbox/invitation --run --dir /var/lib/fleetfed --settings /compose/settings.toml "$@"
