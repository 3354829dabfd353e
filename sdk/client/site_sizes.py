"""Count the devices that each site could contribute to a masked sum."""

from __future__ import annotations

import asyncio
from collections import Counter
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Final

from fleetfed.sdk.client.control import ControlClient, OperatorConfig
from fleetfed.sdk.client.pages import ask_devices, ask_gateways
from fleetfed.shared.control import commands
from fleetfed.shared.wire.messages import MemberState
from fleetfed.shared.wire.tasks import DEFAULT_TASK_NAME

_AVAILABLE_STATES: Final = (MemberState.READY, MemberState.SLEEPING, MemberState.RESTING)
_MAX_LISTED_DEVICES: Final = 1_000_000


@dataclass(frozen=True, slots=True)
class SiteSize:
    """The number of a site's devices that are available for a task, and not quarantined."""

    task: str
    site: str
    devices: int

    def __str__(self) -> str:
        text = f"the site {self.site} has {self.devices}"
        return text if self.task == DEFAULT_TASK_NAME else f"{text} for the task {self.task}"


def count_sites(operator: Path) -> list[SiteSize]:
    """Ask the coordinator for each task's sites. A site without any device of a task is omitted for that task.

    Raises:
        NoAnswerError: The broker or the coordinator did not answer.
        RejectedError: The coordinator rejected a query.
    """
    return asyncio.run(_count_sites(OperatorConfig.load(operator)))


async def _count_sites(config: OperatorConfig) -> list[SiteSize]:
    async with ControlClient(config) as client:
        listed = await client.ask(commands.ListTasks())
    sizes = []
    for task in listed.tasks:
        async with ControlClient(replace(config, task=task.name)) as client:
            counts = await _count_devices(client)
        sizes += [SiteSize(task.name, site, count) for site, count in sorted(counts.items())]
    return sizes


async def _count_devices(client: ControlClient) -> Counter[str]:
    gateways = await ask_gateways(client)
    quarantined = {row.device for row in gateways.quarantined}
    page = await ask_devices(client, commands.ListDevices(limit=_MAX_LISTED_DEVICES))
    counts = Counter[str]()
    for device in page.devices:
        is_available = device.state in _AVAILABLE_STATES and device.id not in quarantined
        counts[device.site] += int(is_available)
    return counts
