"""Send and fetch the authority's signed files and quarantine changes, for the commands that manage members."""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from pathlib import Path
from typing import Any

from fleetfed.sdk.client.control import ControlClient, OperatorConfig
from fleetfed.shared.control import commands
from fleetfed.shared.control.errors import NoAnswerError, RejectedError
from fleetfed.shared.errors import ConfigError
from fleetfed.shared.wire.messages import Revocations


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


def deliver_changes(operator: Path, changes: Sequence[commands.Change[Any]]) -> None:
    """Change the quarantine. A device that is already in the wanted state is not an error.

    Raises:
        NoAnswerError: the broker or the coordinator did not answer.
        RejectedError: the coordinator rejected a change.
    """

    async def send() -> None:
        async with ControlClient(OperatorConfig.load(operator)) as client:
            for change in changes:
                try:
                    await client.ask(change)
                except RejectedError as error:
                    if error.label not in ("already_quarantined", "not_quarantined"):
                        raise

    asyncio.run(send())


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
