"""Look up the names of devices. Only the hub stores them, and only operators of the whole fleet may read them."""

from __future__ import annotations

from collections.abc import Container, Mapping
from dataclasses import replace
from heapq import nsmallest
from typing import Final

from fleetfed.sdk.client.control import OperatorConfig
from fleetfed.sdk.client.hub import Hub
from fleetfed.shared.control.access import controls_fleet
from fleetfed.shared.control.commands import MAX_DEVICE_NAME_MATCHES, ListDevices
from fleetfed.shared.errors import ConfigError
from fleetfed.shared.trust.admission import DEVICE_ID_PREFIX
from fleetfed.shared.trust.device_names import looks_like_id, safe_name
from fleetfed.shared.wire.hub import ListNames

HUB_TIMEOUT_SECONDS: Final = 5.0
_MAX_LISTED_CANDIDATES: Final = 20


def ask_names(config: OperatorConfig) -> dict[str, str]:
    """Return the devices' names by ID, or {} without a hub or the permission to read them. Raises like `Hub.ask`."""
    if not config.hub:
        return {}
    hub = Hub(config, timeout=HUB_TIMEOUT_SECONDS)
    if not controls_fleet(hub.identity.certificate):
        return {}
    # Keep only device IDs, so that a compromised hub cannot make a name resolve to a server or an operator.
    listed = hub.ask(ListNames()).names
    return {device: safe_name(name) for device, name in listed.items() if device.startswith(DEVICE_ID_PREFIX)}


def devices_named(text: str, names: Mapping[str, str]) -> list[str]:
    """Return the IDs of the devices with this name, ignoring case."""
    return sorted(device for device, name in names.items() if name.lower() == text.lower())


def resolve(text: str, names: Mapping[str, str], current: Container[str] = ()) -> str:
    """Return the ID of the device with this name, ignoring case. Return an ID or an unknown name unchanged.

    ``current`` has the IDs of the devices that are not revoked. A name means a revoked device only if none of these
    has it.

    Raises:
        ConfigError: Several devices have this name.
    """
    if looks_like_id(text):
        return text
    named = devices_named(text, names)
    candidates = [device for device in named if device in current] or named
    if len(candidates) > 1:
        listed = ", ".join(candidates[:_MAX_LISTED_CANDIDATES])
        if len(candidates) > _MAX_LISTED_CANDIDATES:
            listed += " and others"
        raise ConfigError(
            f"{len(candidates)} devices are named {text}: {listed}. Nothing was changed. Compare them with "
            "`fleetfed members`, and specify an ID"
        )
    return candidates[0] if candidates else text


def search_names(query: ListDevices, names: Mapping[str, str]) -> tuple[ListDevices, str]:
    """Return a query whose search also finds devices by name, and a warning if it cannot find all of them."""
    if not query.search:
        return query, ""
    search_text = query.search.lower()
    matches = [device for device, name in names.items() if search_text in name.lower()]
    closest = nsmallest(MAX_DEVICE_NAME_MATCHES, matches, key=lambda device: (len(names[device]), device))
    warning = ""
    if len(matches) > MAX_DEVICE_NAME_MATCHES:
        warning = (
            f"{len(matches):,} names match, but only {MAX_DEVICE_NAME_MATCHES:,} are included. "
            "Search for more of the name."
        )
    return replace(query, named=tuple(closest)), warning
