"""Detect whether a reboot would erase a directory, and with it a service's identity or privacy ledger."""

from __future__ import annotations

import os
from pathlib import Path
from typing import Final

_MOUNT_TABLE: Final = Path("/proc/self/mountinfo")
_MEMORY_FILE_SYSTEMS: Final = ("tmpfs", "ramfs")
_OVERLAY_FILE_SYSTEMS: Final = ("overlay", "fuse.fuse-overlayfs")


def is_in_memory(directory: Path) -> bool:
    """Return whether a reboot certainly erases the directory."""
    return _file_system_type(directory) in _MEMORY_FILE_SYSTEMS


def reboot_warning(directory: Path) -> str:
    """Return why a reboot may erase the directory, and the remedy; empty if nothing suggests that."""
    file_system = _file_system_type(directory)
    remedy = "Mount a persistent partition or volume there"
    if file_system in _MEMORY_FILE_SYSTEMS:
        return f"{directory} is in memory ({file_system}), so a reboot erases it. {remedy}"
    if file_system in _OVERLAY_FILE_SYSTEMS:
        # The upper layer is often outside this mount namespace, so its file system is unknown.
        return f"{directory} is on an overlay, so a reboot may erase its changes. {remedy}"
    return ""


def _file_system_type(directory: Path) -> str:
    """Return the file system type, such as ``tmpfs``; empty if the directory or the mount table is missing."""
    try:
        device = directory.stat().st_dev
        mounts = _MOUNT_TABLE.read_bytes().split(b"\n")
    except OSError:
        return ""
    device_number = f"{os.major(device)}:{os.minor(device)}"
    for mount in mounts:
        # See proc_pid_mountinfo(5).
        fields = os.fsdecode(mount).split(" ")
        if fields[2:3] == [device_number]:
            return fields[fields.index("-") + 1]
    return ""
