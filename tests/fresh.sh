#!/bin/sh
# Run the README's two commands as a new user would: without root, on a bare Debian that has only Python, make and a copy
# of the source. mmdebstrap creates the system in a temporary directory, and removes it afterward.
set -eu
cd "$(dirname "$0")/.."
rm -f runs/test-all/test-fresh.xml
command -v mmdebstrap >/dev/null || {
    echo "cannot create a bare Debian: mmdebstrap is missing. Run: sudo apt install mmdebstrap" >&2
    exit 1
}

work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
git ls-files -z --cached --others --exclude-standard | tar --create --null --ignore-failed-read --files-from - --file "$work/source.tar"

# Only the way to the package index and the tests' timeouts come from this machine.
cat >"$work/run" <<EOF
$(export -p | grep -iE '^export (https?_proxy|no_proxy|PIP_INDEX_URL|PIP_DEFAULT_TIMEOUT|FLEETFED_PATIENCE)=' || true)
export PIP_CERT=/etc/ssl/certs/ca-certificates.crt PYTEST_ADDOPTS=--junitxml=/tmp/report.xml
cd fleetfed && make demo && make test
EOF

mkdir -p runs/test-all
mmdebstrap --mode=auto --variant=minbase --include=python3,python3-venv,make --format=null \
    --customize-hook='upload /etc/ssl/certs/ca-certificates.crt /etc/ssl/certs/ca-certificates.crt' \
    --customize-hook='upload /etc/hosts /etc/hosts' \
    --customize-hook='chroot "$1" useradd --create-home user && mkdir "$1/home/user/fleetfed"' \
    --customize-hook="tar-in $work/source.tar /home/user/fleetfed" \
    --customize-hook="upload $work/run /home/user/run" \
    --customize-hook='chroot "$1" chown --recursive user: /home/user' \
    --customize-hook='test -w "$1/proc/self/comm" || mount -o remount,rw "$1/proc"' \
    --customize-hook='chroot "$1" runuser --login user --command "sh run"' \
    --customize-hook='download /tmp/report.xml runs/test-all/test-fresh.xml' \
    bookworm /dev/null http://deb.debian.org/debian
