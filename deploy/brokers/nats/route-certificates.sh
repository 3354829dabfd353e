#!/usr/bin/env bash
# Creates a CA and one certificate for the routes between NATS nodes. A node is both server and client there,
# which a broker's identity does not allow. The separate CA keeps fleet members from posing as nodes.
#   route-certificates.sh DIRECTORY HOST…     writes DIRECTORY/{ca,cert,key}.pem, valid for 100 years, for these nodes
set -euo pipefail
directory=$1
shift
names=""
for host in "$@"; do
  if [[ $host =~ ^[0-9.]+$|: ]]; then names+=",IP:$host"; else names+=",DNS:$host"; fi
done
umask 077
mkdir -p "$directory"
cd "$directory"
new=(openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:prime256v1 -noenc -days 36500)
"${new[@]}" -subj "/CN=nats routes" -keyout ca.key -out ca.pem 2>/dev/null
"${new[@]}" -subj "/CN=nats node" -keyout key.pem -out cert.pem -CA ca.pem -CAkey ca.key \
  -addext "subjectAltName=${names#,}" -addext "extendedKeyUsage=serverAuth,clientAuth" \
  -addext "basicConstraints=critical,CA:false" 2>/dev/null
rm ca.key
