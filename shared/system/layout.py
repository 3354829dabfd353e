"""Where a machine keeps FleetFed's files. Everything that must persist is below `STATE_DIRECTORY`."""

from __future__ import annotations

import os
import sys
from pathlib import Path
from typing import Final

from fleetfed.shared.errors import ConfigError

STATE_DIRECTORY: Final = Path("/var/lib/fleetfed")
"""Holds a subdirectory for each service, with the service's identity and state."""
CONFIG_DIRECTORY: Final = STATE_DIRECTORY / "config"
"""Under systemd, holds a root-owned subdirectory for each service, with the service's settings and record."""
FIRST_BOOT_FILE: Final = CONFIG_DIRECTORY / "first-boot.toml"
"""The settings of a prepared disk image. The file exists until the machine that boots the image has joined."""
LIBRARIES_DIRECTORY: Final = STATE_DIRECTORY / "libraries"
"""The Python of the Debian packages imports custom libraries from here."""
DEVICE_SETTINGS_FILE: Final = STATE_DIRECTORY / "device" / "device.toml"
"""Where a device that has joined reads its settings, under systemd and in the image."""
CURRENT_RELEASE_LINK: Final = Path("/opt/fleetfed/current")
"""The symlink to the installed FleetFed release that last passed its trial."""


def reject_prepared_image() -> None:
    """Raise `ConfigError` if this system is an image that joins at boot. Joining by hand would enroll the image."""
    if os.path.exists(FIRST_BOOT_FILE):
        raise ConfigError("this system will join when it boots. After that, see `journalctl -u fleetfed-join`")


def is_packaged() -> bool:
    """Return whether this program comes from the Debian packages, and not from pip."""
    return Path(sys.prefix, "parts", "code").is_file()
