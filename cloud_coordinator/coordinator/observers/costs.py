"""Compute the costs and accuracy gains of rounds by round, site and owner, and price them.

Devices report their usage in the header of each update, and gateways their processor time with each proposal. These
figures are not verified. A false one changes only the rows of its site and owner.
"""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field
from itertools import pairwise
from typing import Any, Final

from fleetfed.cloud_coordinator.coordinator.config import CostConfig
from fleetfed.cloud_coordinator.coordinator.context import Context
from fleetfed.cloud_coordinator.coordinator.machine.gateway_messages import UpdateHeader
from fleetfed.cloud_coordinator.coordinator.round.observer import Findings, Observer
from fleetfed.cloud_coordinator.coordinator.round.result import ClosedRound
from fleetfed.cloud_coordinator.coordinator.storage.tables import ExchangeRecord
from fleetfed.cloud_coordinator.coordinator.training.versions import Versions
from fleetfed.shared.clock import ProcessorMeter
from fleetfed.shared.control.replies import CostRow
from fleetfed.shared.wire.metric import Metric
from fleetfed.shared.wire.topics import CLOUD_SITE
from fleetfed.shared.wire.update import Usage

SERVERS: Final = "(servers)"
"""The owner of the processor time of gateways and coordinator."""
OTHER_SITES: Final = "(other gateways)"
"""The site of gateways without updates of their own in a round, such as those of upper tiers."""
_HOUR: Final = 3600


@dataclass(kw_only=True, eq=False)
class CostObserver(Observer):
    """Stores what each round cost and gained, for `fleetfed report`."""

    context: Context
    versions: Versions
    _processor: ProcessorMeter = field(default_factory=ProcessorMeter, init=False)

    def record(self, result: ClosedRound) -> Findings:
        """Store the round's costs, and the gains of the last two versions."""
        record = result.record
        store = self.context.store
        sizes = not result.updates.hides_sizes
        used = round_costs(
            result.exchanges, processor=self._processor.take(), counted=record.participants > 0, sizes=sizes
        )
        store.add_costs(record.number, used, keep=self.context.config.costs.keep_rounds)
        # Devices measure a version in the round after it was made.
        for after, before in pairwise(self.versions.recent[:3] if result.reports else ()):
            gained = gain(before.metrics, after.metrics, self.versions.card(self.versions.recent[0]).metric)
            if after.round and gained is not None:
                store.share_gain(after.round, gained / after.contributors)
        return Findings()


def round_costs(
    exchanges: Iterable[ExchangeRecord], *, processor: int, counted: bool, sizes: bool
) -> dict[tuple[str, str], Counter[str]]:
    """Return the costs of a round by site and owner, with the names of `tables.COSTS`.

    Args:
        exchanges: The exchanges of the round.
        processor: The coordinator's CPU time since the previous round, in milliseconds.
        counted: Whether the round has used its sum.
        sizes: Whether the sizes of updates may be kept.
    """
    found: defaultdict[tuple[str, str], Counter[str]] = defaultdict(Counter)
    found[CLOUD_SITE, SERVERS]["server_processor"] = processor
    for exchange in exchanges:
        groups = _by_row(exchange.members)
        # A gateway can name any site, so only its members' sites get their own rows.
        sites = {site for site, _ in groups}
        for site, used in exchange.processor.items():
            found[site if site in sites else OTHER_SITES, SERVERS]["server_processor"] += used
        for row, members in groups.items():
            usages = [member.usage for member in members if member.usage is not None]
            found[row].update(dict(zip(Usage._fields, map(sum, zip(*usages, strict=True)), strict=False)))
            found[row].update(
                sent=sum(member.size for member in members) * sizes, unmeasured=len(members) - len(usages)
            )
        for row, members in _by_row(exchange.contributors if counted else ()).items():
            found[row]["updates"] += len(members)
    return found


def _by_row(members: Iterable[UpdateHeader]) -> dict[tuple[str, str], list[UpdateHeader]]:
    groups = defaultdict(list)
    for member in members:
        groups[member.site, member.owner].append(member)
    return groups


def gain(before: Mapping[str, float], after: Mapping[str, float], metric: Metric) -> float | None:
    """Return by how much a metric has improved between two versions, on the same data; None if that is not known."""
    for name in (metric, metric.of_holdout):
        if name in before and name in after:
            return before[name] - after[name] if metric.lower_is_better else after[name] - before[name]
    return None


def priced(sums: Mapping[str, Any], config: CostConfig) -> CostRow:
    """Return summed costs as a row for operators, with energy and money. Money is None if no price is set."""
    device, server, training = (sums[name] / 1000 for name in ("processor", "server_processor", "training"))
    watt_hours = (device * config.device_watts + server * config.server_watts) / _HOUR
    items = (
        (config.per_gigabyte, (sums["sent"] + sums["received"]) / 1e9),
        (config.per_kwh, watt_hours / 1000),
        (config.per_device_hour, training / _HOUR),
        (config.per_server_hour, server / _HOUR),
    )
    return CostRow(
        updates=sums["updates"],
        unmeasured=sums["unmeasured"],
        bytes_up=sums["sent"],
        bytes_down=sums["received"],
        device_processor_seconds=device,
        server_processor_seconds=server,
        training_seconds=training,
        watt_hours=watt_hours,
        money=sum(price * amount for price, amount in items) if any(price for price, _ in items) else None,
        gain=sums["gain"],
    )
