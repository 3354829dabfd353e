#!/bin/sh
# switch.sh RELEASE START-SECONDS SOAK-SECONDS: runs this host's services from another release, or rolls them back.
# `fleetfed join` points the units at the release that it runs from, restarts them, and waits until they connect.
set -eu
# A lost SSH connection must not prevent the rollback.
trap '' HUP PIPE
cd /opt/fleetfed
old=$(readlink current)

runs() { systemctl show --property InvocationID fleetfed-enroller fleetfed-broker fleetfed-coordinator fleetfed-gateway fleetfed-device; }
try() {
    "$1/bin/fleetfed" join --timeout "$2" && before=$(runs) && sleep "$3" && "$1/bin/fleetfed" join --check || return 1
    [ "$(runs)" = "$before" ] || { echo "A service restarted within $3 s."; return 1; }
}

if ls /var/lib/fleetfed-*/identity >/dev/null 2>&1 && ! said=$(try "$@" 2>&1); then
    back=$("$old/bin/fleetfed" join --timeout "$2" 2>&1) || true
    printf '%s\n' "$said" "Release $1 failed, so this host is back on $old." "$back"
    exit 1
fi
ln -sfn "$1" current
for marker in */constraints.txt; do
    case ${marker%/*} in current | "$1" | "$old") ;; *) rm -r "${marker%/*}" ;; esac
done
