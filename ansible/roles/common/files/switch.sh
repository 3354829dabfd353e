#!/bin/sh
# switch.sh RELEASE START-SECONDS SOAK-SECONDS: runs this host's services from another release, or rolls them back.
# `fleetfed join` points the units at the release that it runs from, and compares its checks with the old release's.
set -eu
# A lost SSH connection must not prevent the rollback.
trap '' HUP PIPE
cd /opt/fleetfed
old=$(readlink current)

if ls /var/lib/fleetfed-*/identity >/dev/null 2>&1 &&
    ! said=$("$1/bin/fleetfed" join --upgrade-from "$old/bin/fleetfed" --timeout "$2" --soak "$3" 2>&1); then
    # The new release has rolled back, unless it was killed.
    back=$("$old/bin/fleetfed" join --timeout "$2" 2>&1) || true
    printf '%s\n' "$said" "Release $1 failed, so this host is back on $old." "$back"
    exit 1
fi
ln -sfn "$1" current
for marker in */constraints.txt; do
    case ${marker%/*} in current | "$1" | "$old") ;; *) rm -r "${marker%/*}" ;; esac
done
