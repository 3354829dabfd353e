"""The names by which people know devices. A device chooses its own, so a name is untrusted and need not be unique."""

from __future__ import annotations

import re
from collections import Counter
from collections.abc import Container, Mapping
from typing import Final

from fleetfed.shared.trust.admission import DEVICE_ID_PREFIX, number_of
from fleetfed.shared.wire.enrollment import MAX_DEVICE_NAME_CHARACTERS

_UNSAFE_CHARACTER_PATTERN: Final = re.compile(r"[^A-Za-z0-9._: -]")
_NAME_PREFIX: Final = "name:"


def looks_like_id(text: str) -> bool:
    """Return whether a text has the form of a device's ID, an invitation's label or a certificate's serial number."""
    return text.startswith(DEVICE_ID_PREFIX) or text.isdecimal() or number_of(text) is not None


def safe_name(text: str, ids: Container[str] = ()) -> str:
    """Return a name that is safe to print, and that cannot be mistaken for an ID or an option.

    >>> safe_name("till-17"), safe_name("<b>till</b>"), safe_name("d-07")
    ('till-17', '_b_till__b_', 'name:d-07')

    Args:
        text: The name that a device claims.
        ids: The IDs of other members, which have no fixed form.
    """
    name = _UNSAFE_CHARACTER_PATTERN.sub("_", " ".join(text.split()))[:MAX_DEVICE_NAME_CHARACTERS].rstrip()
    if looks_like_id(name.lower()) or name.lower() in ids or name.startswith("-"):
        name = _NAME_PREFIX + name
    return name[:MAX_DEVICE_NAME_CHARACTERS].rstrip()


def with_name(device: str, names: Mapping[str, str]) -> str:
    """Return a device's ID, followed by its name if it has one."""
    return f"{device} ({names[device]})" if device in names else device


def display_names(names: Mapping[str, str]) -> dict[str, str]:
    """Return what to call each device: its name, followed by its ID if another device has that name, ignoring case.

    >>> display_names({"d-1": "pump", "d-2": "Pi", "d-3": "pi"})
    {'d-1': 'pump', 'd-2': 'Pi (d-2)', 'd-3': 'pi (d-3)'}
    """
    uses = Counter(name.lower() for name in names.values())
    return {device: name if uses[name.lower()] == 1 else f"{name} ({device})" for device, name in names.items()}


def name_order(name: str) -> str:
    """Return a sort key that ignores case, and puts ``pi-2`` before ``pi-10``."""
    return re.sub(r"\d+", lambda number: number[0].zfill(MAX_DEVICE_NAME_CHARACTERS), name.lower())
