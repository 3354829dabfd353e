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
    interfaces = sorted(each.parent for each in root.glob("sys/class/net/*/device"))
    addresses = (each / "address" for each in interfaces if _read(each / "addr_assign_type") == "0")
    candidates = map(_read, (root / "sys/firmware/devicetree/base/serial-number", *addresses))
    board = next((each for each in candidates if each.strip("0:")), "")
    name = board or f"{_read(root / 'etc/machine-id')} {socket.gethostname()}"
    hashed = hashlib.blake2b(name.encode() + bytes(directory.resolve()), digest_size=16, person=b"ff-machine")
    return ("" if board else IMAGE_PREFIX) + hashed.hexdigest()


def _read(path: Path) -> str:
    try:
        return path.read_text(errors="replace").strip("\0\n ")
    except OSError:
        return ""
