"""Prepare a disk image whose copies join when they boot, and erase the invitation on each copy that has joined."""

from __future__ import annotations

import os
from contextlib import suppress
from typing import Final

from fleetfed.cli.join import systemd
from fleetfed.cli.join.settings import Table
from fleetfed.cli.join.unit import render_first_boot
from fleetfed.shared import toml_text
from fleetfed.shared.system import layout
from fleetfed.shared.system.files import DISK, write_atomic
from fleetfed.shared.trust.invitation import Invitation

INVITATION_FILE: Final = layout.CONFIG_DIRECTORY / "device.invitation"
_USE_TPM_FILE: Final = layout.CONFIG_DIRECTORY / "first-boot.tpm"


def prepare(invitation: Invitation, settings: Table, *, tpm: bool) -> None:
    """Make every copy of this system join as a device when it boots. This also works in a chroot."""
    if tpm:
        write_atomic(_USE_TPM_FILE, b"")
    else:
        _USE_TPM_FILE.unlink(missing_ok=True)
    write_atomic(INVITATION_FILE, invitation.to_text().encode(), mode=0o600)
    write_atomic(layout.FIRST_BOOT_FILE, toml_text.dumps({"device": settings}).encode(), mode=0o600)


def start_if_prepared() -> None:
    """Start the first-boot unit if this is a prepared image that has not finished joining."""
    if layout.FIRST_BOOT_FILE.exists():
        arguments = ["--tpm"] if _USE_TPM_FILE.exists() else []
        systemd.start_unit("fleetfed-join", render_first_boot(INVITATION_FILE, layout.FIRST_BOOT_FILE, arguments))


def erase_invitation() -> None:
    """Overwrite and delete the image's invitation, with which a thief of this board could enroll more devices."""
    with suppress(FileNotFoundError):
        with INVITATION_FILE.open("r+b") as file:
            file.write(bytes(INVITATION_FILE.stat().st_size))
            file.flush()
            os.fsync(file.fileno())
        INVITATION_FILE.unlink()
        DISK.sync(INVITATION_FILE.parent)
