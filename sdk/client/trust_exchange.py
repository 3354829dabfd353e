"""Send and fetch the authority's signed files and quarantine changes, for the commands that manage members."""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from pathlib import Path
from typing import Any, Final

from fleetfed.sdk.client.control import ControlClient, OperatorConfig
from fleetfed.shared.control import commands
from fleetfed.shared.control.errors import NoAnswerError, RejectedError
from fleetfed.shared.control.replies import MAX_LISTED_QUARANTINES
from fleetfed.shared.errors import ConfigError
from fleetfed.shared.wire.messages import Revocations

LOCKOUT_REASON: Final = "locked out, until the authority revokes it"
"""Identifies the quarantine of a lockout. Coordinators have stored this text, so it must not change."""
_UNLISTED_REASON: Final = "unknown, because too many devices are quarantined to list them all"


def fetch_list(operator: Path) -> Revocations | None:
    """Return the current revocation list; None if there is none, or if the coordinator does not answer.

    Args:
        operator: ``operator.toml``.
    """

    async def ask() -> Revocations | None:
        async with ControlClient(OperatorConfig.load(operator)) as client:
            return await client.revocations()

    try:
        return asyncio.run(ask())
    except NoAnswerError:
        return None


def deliver_list(operator: Path | None, signed: bytes) -> str:
    """Send a signed list to the coordinator; return why it was not delivered, or an empty string.

    Args:
        operator: ``operator.toml``; None to send nothing.
        signed: the list.

    Raises:
        RejectedError: the coordinator rejected the list.
    """
    if operator is None:
        return "The list was not sent, because no matching operator.toml was found. To send it, run: fleetfed revoke"
    path = operator

    async def send() -> None:
        async with ControlClient(OperatorConfig.load(path)) as client:
            await client.publish_revocations(signed)

    try:
        asyncio.run(send())
    except NoAnswerError as error:
        # The signed list is on disk, so only its delivery has to be repeated.
        return f"The list was not delivered: {str(error).rstrip('.?')}. To try again, run: fleetfed revoke"
    return ""


def deliver_sites(operator: Path, signed: bytes | None) -> str:
    """Send the signed list of sites to the coordinator; return why it was not delivered, or an empty string.

    Args:
        operator: ``operator.toml``.
        signed: the list; None to send nothing.
    """

    async def send(sites: bytes) -> None:
        async with ControlClient(OperatorConfig.load(operator)) as client:
            await client.ask(commands.PublishSites(sites=sites))

    try:
        if signed is not None:
            asyncio.run(send(signed))
    except (NoAnswerError, RejectedError, ConfigError) as error:
        return (
            f"The coordinator did not get the list of sites: {str(error).rstrip('.?')}. "
            "Once it runs, run: fleetfed keys publish"
        )
    return ""


def quarantine_locked_out(operator: Path, devices: Sequence[str]) -> None:
    """Quarantine devices for their lockout. A device that is already quarantined keeps its reason.

    Raises:
        NoAnswerError: the broker or the coordinator did not answer.
        RejectedError: the coordinator rejected a change.
    """

    async def send() -> None:
        async with ControlClient(OperatorConfig.load(operator)) as client:
            for device in devices:
                await _change_quarantine(client, commands.QuarantineDevice(id=device, reason=LOCKOUT_REASON))

    asyncio.run(send())


def lift_lockout_quarantines(operator: Path, devices: Sequence[str]) -> dict[str, str]:
    """Undo `quarantine_locked_out`. Return the reason of each device that stays quarantined.

    Raises:
        NoAnswerError: the broker or the coordinator did not answer.
        RejectedError: the coordinator rejected a change.
    """

    async def send() -> dict[str, str]:
        async with ControlClient(OperatorConfig.load(operator)) as client:
            # The list has only the first devices by ID. Lifting some of them brings others into view.
            remaining = set(devices)
            while True:
                reasons = {row.device: row.reason for row in (await client.ask(commands.ListGateways())).quarantined}
                locked_out = {device for device in remaining if reasons.get(device) == LOCKOUT_REASON}
                if not locked_out:
                    break
                for device in sorted(locked_out):
                    await _change_quarantine(client, commands.UnquarantineDevice(id=device))
                remaining -= locked_out
        if len(reasons) >= MAX_LISTED_QUARANTINES:
            last = max(reasons)
            reasons |= {device: _UNLISTED_REASON for device in remaining if device > last}
        return {device: reasons[device] for device in devices if device in remaining and device in reasons}

    return asyncio.run(send())


async def _change_quarantine(client: ControlClient, change: commands.Change[Any]) -> None:
    """Send a change. A device that is already in the wanted state is not an error."""
    try:
        await client.ask(change)
    except RejectedError as error:
        if error.label not in ("already_quarantined", "not_quarantined"):
            raise


def deliver_bundle(operator: Path, bundle: bytes) -> None:
    """Send a part of the trust metadata to the coordinator, which signs it as current and publishes it.

    Raises:
        NoAnswerError: the broker or the coordinator did not answer.
        RejectedError: the coordinator rejected the bundle.
    """

    async def send() -> None:
        async with ControlClient(OperatorConfig.load(operator)) as client:
            await client.ask(commands.PublishTrust(bundle=bundle))

    asyncio.run(send())
