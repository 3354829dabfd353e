"""Exchange revocation lists and trust metadata with the coordinator, for the commands that sign them."""

from __future__ import annotations

import asyncio
from pathlib import Path

from fleetfed.sdk.client.control import ControlClient, OperatorConfig
from fleetfed.shared.control import commands
from fleetfed.shared.control.errors import NoAnswerError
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


def deliver_list(operator: Path | None, signed: bytes, *, again: str) -> tuple[bool, str]:
    """Send a signed list to the coordinator; return whether it was delivered, and a message for the operator.

    Args:
        operator: ``operator.toml``; None to send nothing.
        signed: the list.
        again: the command that sends it later.

    Raises:
        RejectedError: the coordinator rejected it.
    """
    if operator is None:
        return (
            False,
            f"The list was not sent, because no matching operator.toml was found. To send it, run: {again}",
        )
    path = operator

    async def send() -> None:
        async with ControlClient(OperatorConfig.load(path)) as client:
            await client.ask(commands.PublishRevocations(revocations=signed))

    try:
        asyncio.run(send())
    except NoAnswerError as error:
        # The signed list is on disk, so only its delivery has to be repeated.
        return False, f"The list was not delivered: {str(error).rstrip('.')}. To try again, run: {again}"
    return True, "The coordinator has the new list and publishes it to every site."


def deliver_bundle(operator: Path, bundle: bytes) -> None:
    """Send a part of the trust metadata to the coordinator, which signs it as current and publishes it.

    Raises:
        NoAnswerError: the broker or the coordinator did not answer.
        RejectedError: the coordinator rejected it.
    """

    async def send() -> None:
        async with ControlClient(OperatorConfig.load(operator)) as client:
            await client.ask(commands.PublishTrust(bundle=bundle))

    asyncio.run(send())
