"""Name the board that a device runs on, so that the hub notices if it enrolls twice."""

from __future__ import annotations

import hashlib
import socket
from pathlib import Path

from fleetfed.shared.wire.enrollment import IMAGE_PREFIX


def hardware_name(directory: Path, *, root: Path = Path("/")) -> str:
    """Return a hash of the board's serial number, or else of its first permanent MAC address.

    A machine with neither gets `IMAGE_PREFIX` and a hash of its machine ID and host name.

    Args:
        directory: The device's directory, which tells several devices on one board apart.
        root: The root of the file system.
    """
    interfaces = sorted(device_link.parent for device_link in root.glob("sys/class/net/*/device"))
    addresses = (interface / "address" for interface in interfaces if _read(interface / "addr_assign_type") == "0")
    candidates = map(_read, (root / "sys/firmware/devicetree/base/serial-number", *addresses))
    board = next((candidate for candidate in candidates if candidate.strip("0:")), "")
    name = board or f"{_read(root / 'etc/machine-id')} {socket.gethostname()}"
    hasher = hashlib.blake2b(name.encode() + bytes(directory.resolve()), digest_size=16, person=b"ff-machine")
    return ("" if board else IMAGE_PREFIX) + hasher.hexdigest()


def _read(path: Path) -> str:
    try:
        return path.read_text(errors="replace").strip("\0\n ")
    except OSError:
        return ""
