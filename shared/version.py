"""The package version and the version of the formats that it reads and writes.

Not read from the installed package's metadata: that would load an e-mail parser, 1.5 MB of a device's memory.
"""

from __future__ import annotations

from functools import lru_cache
from typing import Final

VERSION = "0.6.0"
PREVIOUS_VERSION: Final = (0, 5)
"""The major and the minor number of the previous release. Older members join no round."""

FORMAT_VERSION: Final = 4
"""Covers the messages that members sign. Processes with the same format version interoperate.

``tests/vectors/formats.txt`` lists the formats that this version covers. Additions keep this number, and other changes
raise it. Each store has its own number, so that a change of messages leaves it readable.
"""
AUTHORITY_FORMAT_VERSION: Final = 4
"""Covers trust metadata, revocation lists and site lists. Members store them, and cannot sign them again."""
OTHER_FORMAT_PROBLEM: Final = "other_format"
"""The stable label for a member whose software has a different `FORMAT_VERSION`."""
TOO_OLD_PROBLEM: Final = "too_old"
"""The stable label for a member that is unsupported, or does not know a field that it must understand."""


def software_version(role: str) -> str:
    """``fleetfed-ROLE VERSION``."""
    return f"fleetfed-{role} {VERSION}"


def version_of(software: str) -> tuple[int, ...]:
    """Return the major and the minor number in a `software_version`. Any other text gives (), which sorts first."""
    numbers = software.rpartition(" ")[2].split(".")[:2]
    is_version = len(numbers) == 2 and all(each.isdecimal() and len(each) < 4 for each in numbers)
    return tuple(map(int, numbers)) if is_version else ()


@lru_cache(maxsize=64)
def is_unsupported(software: str) -> bool:
    """Return whether a `software_version` is older than the previous release. False if the text has no version."""
    return () < version_of(software) < PREVIOUS_VERSION


def unsupported_message(software: str) -> str:
    """Return why unsupported software joins no round, and what to do."""
    previous = ".".join(map(str, PREVIOUS_VERSION))
    return f"{software!a} joins no round, because FleetFed {VERSION} needs at least version {previous}. Upgrade it"


def format_mismatch_message(subject: str, actual: object, expected: int = FORMAT_VERSION) -> str:
    """Return the message that ``subject`` has a different format than this version uses."""
    return f"{subject} has format {actual}, but FleetFed {VERSION} uses format {expected}"
