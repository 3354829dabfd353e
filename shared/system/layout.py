"""Where a machine keeps FleetFed's files. Everything that must persist is below `STATE`."""

from __future__ import annotations

import os
import sys
from pathlib import Path
from typing import Final

from fleetfed.shared.errors import ConfigError

STATE: Final = Path("/var/lib/fleetfed")
"""Has a directory for each service, with its identity and its state."""
CONFIG: Final = STATE / "config"
"""Under systemd, has a directory of root's for each service, with its settings and its record."""
FIRST_BOOT: Final = CONFIG / "first-boot.toml"
"""The settings of a prepared disk image. The file exists until the copy has joined."""
LIBRARIES: Final = STATE / "libraries"
"""The packages' Python finds the owner's own libraries here."""
DEVICE_SETTINGS: Final = STATE / "device" / "device.toml"
"""Where a device that has joined reads its settings, under systemd and in the image."""
CURRENT: Final = Path("/opt/fleetfed/current")
"""The link to the packages' release that last passed its trial."""


def reject_prepared_image() -> None:
    """Raise `ConfigError` if this system joins at its boot. Advice to join by hand would enroll the image itself."""
    if os.path.exists(FIRST_BOOT):
        raise ConfigError("this system will join when it boots. After that, see `journalctl -u fleetfed-join`")


def is_packaged() -> bool:
    """Return whether this program comes from the Debian packages, and not from pip."""
    return Path(sys.prefix, "parts", "code").is_file()
