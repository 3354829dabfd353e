#!/bin/sh
# Packs each pod's secrets from a key directory into OUT/NAMESPACE/SECRET/*.tar.
#
#   deploy/kubernetes/pack.sh KEYS PGPASS OUT
#
# KEYS must contain the members listed in docs/how-to/containers.md. PGPASS is the libpq password file.
set -eu
here=$(cd "$(dirname "$0")" && pwd)
keys=$1 pgpass=$2 out=$3
umask 077
work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT

pack() { # DIRECTORY NAMESPACE/SECRET NAME
    mkdir -p "$out/$2"
    tar --create --file="$out/$2/$3.tar" --directory="$1" .
}

broker() { # NAME SITE
    mkdir "$work/$1"
    cp -R "$keys/identities/$1" "$work/$1/identity"
    fleetfed broker render --keys "$keys" --site "$2" --config "$here/broker.toml" --at /etc/fleetfed --out "$work/$1"
}

broker cloud-broker _
pack "$work/cloud-broker" fleetfed/broker-files broker

broker north-broker north
pack "$work/north-broker" fleetfed-north/broker-files broker

cp -R "$keys/identities/coordinator" "$work/coordinator"
cp "$pgpass" "$work/coordinator/pgpass"
pack "$work/coordinator" fleetfed/coordinator-identity identity
pack "$keys/identities/g-north" fleetfed-north/gateway-identity identity
