"""The package version and the version of the formats that it reads and writes.

Not read from the installed package's metadata: that would load an e-mail parser, 1.5 MB of a device's memory.
"""

from __future__ import annotations

from typing import Final

VERSION = "0.4.0"

FORMAT: Final = 4
"""Number of the formats of messages, trust metadata and state directories; programs work together if theirs is equal.

``tests/vectors/formats.txt`` lists what it stands for. Additions keep this number, and other changes raise it.
"""
FIRST_RELEASED_FORMAT: Final = 4
"""No code reads an earlier format."""
FIRST_FORMAT: Final = 1
"""The format of whatever does not state one."""
OTHER_FORMAT: Final = "other_format"
"""The problem of a member whose program has another `FORMAT`, as a stable label."""
TOO_OLD: Final = "too_old"
"""The problem of a member that does not know a field which it must understand."""


def software_version(role: str) -> str:
    """``fleetfed-ROLE VERSION``."""
    return f"fleetfed-{role} {VERSION}"


def other_format(what: str, found: object, expected: int = FORMAT) -> str:
    """Return the message that ``what`` has a different format than this version uses."""
    return f"{what} has format {found}, but FleetFed {VERSION} uses format {expected}"
