#!/usr/bin/env bash
# Unpacks Debian 12's Python for another processor into a directory, ".arm" by default, with the packages that a device and
# a gateway need, and QEMU 10. It needs Debian's mmdebstrap and installs nothing on this machine.
#
#   tests/arm/install.sh arm64|armhf [DIRECTORY]
#
# DIRECTORY/ARCH/usr/bin/emulated-python then runs the code of this checkout on that processor. Nothing is emulated here,
# which would take an hour: Debian's packages are unpacked but not configured, and this machine's pip unpacks the wheels.
set -euo pipefail
arch=$1
here=$(cd "$(dirname "$0")/../.." && pwd)
into=$(realpath -m "${2:-$here/.arm}")
root=$into/$arch
python=${PYTHON:-python3}
debian=ca-certificates,libstdc++6,python3
case $arch in
  # The processors of a Raspberry Pi 4, and of a Raspberry Pi 2.
  arm64) machine=aarch64 qemu="qemu-aarch64 -cpu cortex-a72" ;;
  # PyPI has no wheels of these packages for 32-bit ARM.
  armhf) machine=armv7l qemu="qemu-arm -cpu cortex-a7" debian+=,python3-msgpack,python3-nacl,python3-numpy,python3-zstandard ;;
  *) echo "$arch: expected arm64 or armhf" >&2; exit 2 ;;
esac

extract() {  # extract DIRECTORY SUITE OPTION...
  [ ! -e "$1" ] || return 0
  rm -rf "$1.new"
  mmdebstrap --quiet --variant=extract "${@:3}" "$2" "$1.new" "${MIRROR:-http://deb.debian.org/debian}"
  mv "$1.new" "$1"
}
mkdir -p "$into"
# LiteRT crashes under Debian 12's QEMU 7.2 whatever it is given. Debian 13's programs are static, so they run anywhere.
extract "$into/qemu" trixie --include=qemu-user
extract "$root" bookworm --arch="$arch" --include="$debian" --hook-dir=/usr/share/mmdebstrap/hooks/merged-usr
# QEMU looks for every path in the root first. These must be the machine's own.
rm -rf "${root:?}"/{dev,home,proc,root,run,sys,tmp,var}
# Debian's scripts would have chosen the BLAS.
for each in blas lapack; do
  for library in "$root"/usr/lib/*/"$each/lib$each.so.3"; do
    [ ! -e "$library" ] || ln -sf "$each/lib$each.so.3" "$(dirname "$(dirname "$library")")/"
  done
done

packages=$root/packages platforms=(--platform "manylinux2014_$machine" --platform any)
# Debian 12 has glibc 2.36, and pip does not infer the tags of older ones.
for glibc in 17 26 27 28 31 34 35 36; do platforms+=(--platform "manylinux_2_${glibc}_$machine"); done
if [ "$arch" = armhf ]; then
  # By name, because pip would follow the markers of the processor that it runs on.
  # Debian's paho-mqtt is too old, and its wheel is pure Python.
  wanted=(--no-deps 'paho-mqtt>=2.2,<2.3' 'prometheus-client>=0.20' 'securesystemslib>=1.3,<2' 'tflite-runtime>=2.14' 'tomlkit>=0.13')
  wanted+=('tuf>=7,<8' urllib3 'webencodings>=0.6.1')
else
  wanted=(--constraint "$here/deploy/requirements/constraints.txt" "${here}[device,gateway]")
fi
rm -rf "$packages"
"$python" -m pip install --quiet --disable-pip-version-check --root-user-action ignore --target "$packages" \
  --python-version 3.11 --only-binary :all: "${platforms[@]}" "${wanted[@]}"
rm -rf "$packages"/fleetfed*
# Byte code is the same on all processors, and an emulated Python would take minutes to write it.
python3.11 -m compileall -qq "$root"/usr/lib/python3* 2>/dev/null || true

# With -0 this script becomes sys.executable, so a device starts its child process without binfmt_misc.
cat >"$root/usr/bin/emulated-python" <<SCRIPT
#!/bin/sh
export PYTHONHOME="$root/usr" PYTHONPATH="$packages:$here/.hatch/editable:$here/tests/support"
exec "$into"/qemu/usr/bin/$qemu -L "$root" -0 "\$0" "$root/usr/bin/python3.11" "\$@"
SCRIPT
chmod +x "$root/usr/bin/emulated-python"
