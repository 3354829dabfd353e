#!/bin/sh
# Get the image ubuntu:24.04: keep it, pull it, or make it from Ubuntu's packages.
set -eu
docker image inspect ubuntu:24.04 >/dev/null 2>&1 && exit
docker pull --quiet ubuntu:24.04 2>/dev/null && exit
directory=$(mktemp -d)
trap 'rm -rf "$directory"' EXIT
chmod 755 "$directory"
# Debian 12 has no package with Ubuntu's signing keys, but Debian 13 has.
mmdebstrap --quiet --variant=extract --include=ubuntu-keyring trixie "$directory/keys" http://deb.debian.org/debian
mmdebstrap --quiet --variant=apt --include=ca-certificates --keyring="$directory/keys/usr/share/keyrings" \
    noble "$directory/ubuntu.tar" "deb http://archive.ubuntu.com/ubuntu noble main universe"
docker import "$directory/ubuntu.tar" ubuntu:24.04
