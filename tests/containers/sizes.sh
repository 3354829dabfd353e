#!/bin/sh
# What each image adds to the base that it was built from, in MB, and its largest directories.
#
#   tests/containers/sizes.sh [BASE] [TAG]
set -eu
base=${1:-debian:bookworm-slim} tag=${2:-0.6.0}
size() { docker image inspect --format '{{.Size}}' "$1"; }
own=$(size "$base")
printf '%-12s %8s %8s\n' image all added
for role in gateway device coordinator; do
    all=$(size "fleetfed/$role:$tag")
    printf '%-12s %8d %8d\n' "$role" $((all / 1000000)) $(((all - own) / 1000000))
done
