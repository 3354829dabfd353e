"""Show and accept the names of devices in commands."""

from __future__ import annotations

import asyncio
import sys
from collections.abc import AsyncIterator, Container, Sequence
from contextlib import asynccontextmanager, suppress
from dataclasses import replace
from pathlib import Path
from typing import Final

from fleetfed.cli.options.control import ask, operator_config
from fleetfed.sdk.client.control import ControlClient
from fleetfed.sdk.client.enrolled import ask_enrolled
from fleetfed.sdk.client.hub import Hub
from fleetfed.sdk.client.names import ask_names, devices_named, resolve
from fleetfed.shared.control.awaited import NAMING_BY_ID
from fleetfed.shared.control.commands import ListGateways, ShowMember
from fleetfed.shared.control.errors import NoAnswerError, RejectedError
from fleetfed.shared.errors import FleetFedError
from fleetfed.shared.system import console
from fleetfed.shared.trust.admission import DEVICE_ID_PREFIX
from fleetfed.shared.trust.device_names import display_names, looks_like_id
from fleetfed.shared.wire.hub import DeleteName

_NAME_REFRESH_INTERVAL_SECONDS: Final = 60.0
_FIRST_NAME_LOOKUP_TIMEOUT_SECONDS: Final = 5.0


class LiveNames:
    """Keeps ``naming`` up to date for a long-running command. If a lookup fails, the old names stay."""

    def __init__(self, client: ControlClient) -> None:
        self.naming = NAMING_BY_ID
        self._client = client
        self._first_lookup_done = asyncio.Event()
        self._has_warned = False

    @asynccontextmanager
    async def following(self) -> AsyncIterator[None]:
        """Look up names and sites in the background. Entering waits a few seconds at most for the first lookup."""
        task = asyncio.create_task(self._follow())
        try:
            with suppress(TimeoutError):
                await asyncio.wait_for(self._first_lookup_done.wait(), _FIRST_NAME_LOOKUP_TIMEOUT_SECONDS)
            yield
        finally:
            task.cancel()

    async def _follow(self) -> None:
        while True:
            await self._look_up_names()
            # Ignore errors here, because the command itself reports an unreachable coordinator.
            with suppress(FleetFedError):
                gateways = (await self._client.ask(ListGateways())).gateways
                self.naming = replace(self.naming, sites=frozenset(gateway.site for gateway in gateways))
            self._first_lookup_done.set()
            await asyncio.sleep(_NAME_REFRESH_INTERVAL_SECONDS)

    async def _look_up_names(self) -> None:
        try:
            names = await asyncio.to_thread(ask_names, self._client.config)
        except FleetFedError as error:
            if not self._has_warned:
                _warn_no_names(error)
            self._has_warned = True
        else:
            self.naming = replace(self.naming, names=display_names(names))


def names_to_show(config: Path) -> dict[str, str]:
    """Return the devices' names by ID. If the hub fails, print a warning and return an empty dict."""
    try:
        return ask_names(operator_config(config))
    except FleetFedError as error:
        _warn_no_names(error)
        return {}


def _warn_no_names(error: FleetFedError) -> None:
    console.print_lines(f"warning: the names of devices are not available: {error}", file=sys.stderr)


def to_ids(texts: Sequence[str], config: Path | None, *, known_ids: Container[str] = ()) -> tuple[str, ...]:
    """Replace the names of devices by their IDs. IDs are never looked up, so a malicious hub cannot remap them.

    A name that a revoked device shares with another one means the other one.

    Args:
        texts: A command's arguments.
        config: ``operator.toml``; None if there is none.
        known_ids: Further texts to treat as IDs, such as the IDs of gateways and operators.

    Raises:
        ConfigError: A name is ambiguous.
        NoAnswerError: The hub did not answer.
    """
    unknown = [text for text in texts if text not in known_ids and not looks_like_id(text)]
    if config is None or not unknown:
        return tuple(texts)
    operator = operator_config(config)
    current: set[str] = set()
    try:
        names = ask_names(operator)
        if any(len(devices_named(text, names)) > 1 for text in unknown):
            current = {device.id for device in ask_enrolled(operator)}
    except NoAnswerError as error:
        raise NoAnswerError(f"cannot look up the name {unknown[0]}: {error}. An ID works without the hub") from error
    ids = []
    for text in texts:
        member = resolve(text, names, current) if text in unknown else text
        if member != text:
            console.print_lines(f"{text} is {member}.", file=sys.stderr)
        ids.append(member)
    return tuple(ids)


def to_member_id(text: str, config: Path, *, timeout: float) -> str:
    """Resolve an ID or a name to an ID, preferring IDs that the coordinator knows. Raises like `to_ids` and `ask`."""
    if looks_like_id(text) or not operator_config(config).hub:
        return text
    try:
        return ask(config, ShowMember(id=text), timeout=timeout).id
    except RejectedError as error:
        if error.label != "no_such_member":
            raise
    quarantined = ask(config, ListGateways(limit=1), timeout=timeout).quarantined
    if any(row.device == text for row in quarantined):
        return text
    (device,) = to_ids([text], config)
    # Do not pass an unknown name on as an ID. Viewers could read it in the quarantine list and the audit log.
    if device == text:
        raise RejectedError("no_such_member", f"{text} is not a known ID or name. See `fleetfed fleet devices`.")
    return device


def delete_name(device: str, config: Path) -> bool:
    """Delete a device's name at the hub, if there is one. If that fails, print a warning and return False."""
    try:
        hub = Hub.find(config)
        if hub is not None and device.startswith(DEVICE_ID_PREFIX):
            hub.ask(DeleteName(id=device))
    except FleetFedError as error:
        console.print_lines(
            f"warning: the name of {device} was not deleted: {error}. Repeat the command.", file=sys.stderr
        )
        return False
    return True
