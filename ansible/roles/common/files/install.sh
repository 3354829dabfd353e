#!/bin/sh
# install.sh RELEASE EXTRAS [PIP-ARGUMENT]...: installs the wheel in /opt/fleetfed/RELEASE into that directory.
set -eu
umask 022
cd "/opt/fleetfed/$1"
extras=$2 marker=.installed-$2 packages="ca-certificates python3-venv" shared=
shift 2
# Not uname: 32-bit Raspberry Pi OS boots a 64-bit kernel, which also misleads pip's markers.
if [ "$(dpkg --print-architecture)" = armhf ]; then
    # PyPI has no wheels of these for 32-bit ARM.
    packages="$packages python3-msgpack python3-nacl python3-numpy python3-zstandard" shared=--system-site-packages
    case $extras in *device*) set -- "$@" tflite-runtime 'numpy<2' ;; esac
    extras=$(echo "$extras" | tr , '\n' | grep -vxE 'device|audio|images|parquet' | paste -sd ,)
else
    set -- "$@" --constraint constraints.txt
fi
if ! dpkg --status $packages >/dev/null 2>&1; then
    apt-get update -qq
    DEBIAN_FRONTEND=noninteractive apt-get install -qq -o DPkg::Lock::Timeout=300 --no-install-recommends $packages
fi
[ -x bin/pip ] || python3 -m venv $shared "$PWD"
bin/pip install --quiet --disable-pip-version-check --cache-dir /opt/fleetfed/.cache "$@" "$(echo ./*.whl)[$extras]"
touch "$marker"
