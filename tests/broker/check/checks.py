"""Run single checks as a member of a small fleet."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from typing import Any

from fleetfed_testing.waiting import PATIENCE

from fleetfed.broker.check.access import AccessChecks
from fleetfed.broker.check.client import Client
from fleetfed.broker.check.features import FeatureChecks
from fleetfed.broker.check.target import open_targets
from tests.broker.check.command import RETAINED, Command


class OrderedClient(Client):
    """A client that knows without a timeout that a message is not coming.

    The embedded broker answers a connection's requests in order. It queues the messages that a request causes before it
    reads the next request.
    """

    async def wait(self, condition: Callable[[], object], *, expected: bool = True) -> bool:
        await self.subscribe("barrier")
        return bool(condition())


@dataclass
class Checks:
    """The checks of one member's connection."""

    client: Client
    features: FeatureChecks
    access: AccessChecks


async def checks_of(
    command: Command, name: str, broker: Any, *, version5: bool = True, client_type: type[Client] = OrderedClient
) -> Checks:
    """Prepare the checks from a member's configuration file."""
    with open_targets(command.write(name, broker), take_over=False) as (target,):
        client = client_type(target.connection, timeout=PATIENCE)
    client.version5 = version5
    features = FeatureChecks(client, target)
    await features.find_echo()
    return Checks(client, features, AccessChecks(client, target, features.no_echo))


async def retain(broker: Any) -> None:
    """Leave the retained messages of a running fleet."""
    for name, topic in RETAINED.items():
        client = Client(broker.config(name), timeout=PATIENCE)
        async with client.connected():
            assert await client.publish(topic, b"real", retain=True) is None
