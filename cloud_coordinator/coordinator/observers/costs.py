"""Compute the costs and accuracy gains of rounds by round, site and owner, and price them.

Devices report their usage in the header of each update, and gateways their processor time with each proposal. These
figures are not verified. A false figure affects only the rows of its sender's site and owner.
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
from fleetfed.shared.clock import Milliseconds, ProcessorMeter
from fleetfed.shared.control.replies import CostRow
from fleetfed.shared.wire.metric import Metric
from fleetfed.shared.wire.topics import CLOUD_SITE
from fleetfed.shared.wire.update import Usage

SERVERS_OWNER: Final = "(servers)"
"""The placeholder owner to which the CPU time of gateways and the coordinator is charged."""
OTHER_GATEWAYS_SITE: Final = "(other gateways)"
"""The placeholder site for gateways that have no devices in a round, such as those in upper tiers."""
_SECONDS_PER_HOUR: Final = 3600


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
        keep_sizes = not result.updates.hides_sizes
        costs = round_costs(
            result.exchanges, processor=self._processor.take(), counted=record.participants > 0, keep_sizes=keep_sizes
        )
        store.add_costs(record.number, costs, keep=self.context.config.costs.keep_rounds)
        # Devices measure a version in the round after it was made.
        for newer, older in pairwise(self.versions.recent[:3] if result.reports else ()):
            gained = gain(older.metrics, newer.metrics, self.versions.card(self.versions.recent[0]).metric)
            if newer.round and gained is not None:
                store.store_gain(newer.round, gained / newer.contributors)
        return Findings()


def round_costs(
    exchanges: Iterable[ExchangeRecord], *, processor: Milliseconds, counted: bool, keep_sizes: bool
) -> dict[tuple[str, str], Counter[str]]:
    """Return the costs of a round by site and owner, with the names of `tables.COST_COLUMNS`.

    Args:
        exchanges: The exchanges of the round.
        processor: The coordinator's CPU time since the previous round, in milliseconds.
        counted: Whether the round's sum was used, so that its updates count.
        keep_sizes: Whether the sizes of updates may be kept.
    """
    costs: defaultdict[tuple[str, str], Counter[str]] = defaultdict(Counter)
    costs[CLOUD_SITE, SERVERS_OWNER]["server_processor"] = processor
    for exchange in exchanges:
        groups = _by_row(exchange.members)
        # A gateway can name any site, so only sites with committed updates get their own rows.
        sites = {site for site, _ in groups}
        for site, processor_ms in exchange.processor.items():
            costs[site if site in sites else OTHER_GATEWAYS_SITE, SERVERS_OWNER]["server_processor"] += processor_ms
        for row, members in groups.items():
            usages = [member.usage for member in members if member.usage is not None]
            costs[row].update(dict(zip(Usage._fields, map(sum, zip(*usages, strict=True)), strict=False)))
            costs[row].update(
                sent=sum(member.size for member in members) * keep_sizes, unmeasured=len(members) - len(usages)
            )
        for row, members in _by_row(exchange.contributors if counted else ()).items():
            costs[row]["updates"] += len(members)
    return costs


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


def price_costs(sums: Mapping[str, Any], config: CostConfig) -> CostRow:
    """Return summed costs as a row for operators, with energy and money. Money is None if no price is set."""
    device, server, training = (sums[name] / 1000 for name in ("processor", "server_processor", "training"))
    watt_hours = (device * config.device_watts + server * config.server_watts) / _SECONDS_PER_HOUR
    items = (
        (config.per_gigabyte, (sums["sent"] + sums["received"]) / 1e9),
        (config.per_kwh, watt_hours / 1000),
        (config.per_device_hour, training / _SECONDS_PER_HOUR),
        (config.per_server_hour, server / _SECONDS_PER_HOUR),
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
