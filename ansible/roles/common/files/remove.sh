#!/bin/sh
# Removes FleetFed's services, keys, state, accounts and releases from this host.
set -eu
for unit in /etc/systemd/system/fleetfed-*; do
    [ -f "$unit" ] || continue
    case $unit in *@.*) ;; *) systemctl disable --now "${unit##*/}" ;; esac
done
rm -rf /var/lib/fleetfed /var/lib/fleetfed-* /etc/fleetfed /etc/systemd/system/fleetfed-*
systemctl daemon-reload
systemctl reset-failed 'fleetfed-*'
grep -o '^fleetfed-[^:]*' /etc/passwd | xargs -rn 1 userdel
grep -o '^fleetfed-[^:]*' /etc/group | xargs -rn 1 groupdel
rm -rf /opt/fleetfed
