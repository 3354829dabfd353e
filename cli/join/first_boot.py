"""Prepare a disk image whose copies join when they boot, and erase the invitation on each copy that has joined."""

from __future__ import annotations

import os
from collections.abc import Iterable
from contextlib import suppress
from typing import Final

from fleetfed.cli.join import systemd
from fleetfed.cli.join.settings import Table
from fleetfed.cli.join.unit import render_first_boot
from fleetfed.shared import toml_text
from fleetfed.shared.system.files import DISK, write_atomic
from fleetfed.shared.trust.invitation import Invitation

INVITATION: Final = systemd.CONTROL / "device.invitation"
_SETTINGS: Final = systemd.CONTROL / "first-boot.toml"


def prepare(invitation: Invitation, settings: Table, arguments: Iterable[str]) -> None:
    """Make every copy of this system join as a device when it boots. This also works in a chroot."""
    text = render_first_boot(INVITATION, _SETTINGS, arguments)
    write_atomic(INVITATION, invitation.to_text().encode(), mode=0o600)
    write_atomic(_SETTINGS, toml_text.dumps({"device": settings}).encode(), mode=0o600)
    systemd.enable("fleetfed-join", text)


def erase_invitation() -> None:
    """Overwrite and delete the image's invitation, with which a thief of this board could enroll more devices."""
    with suppress(FileNotFoundError):
        with INVITATION.open("r+b") as file:
            file.write(bytes(INVITATION.stat().st_size))
            file.flush()
            os.fsync(file.fileno())
        INVITATION.unlink()
        DISK.sync(INVITATION.parent)
