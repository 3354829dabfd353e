"""Warn when a classifier's error rate on the devices' held-out examples has doubled.

Wrong labels that a device does not find itself look like a real new class, which the model must be allowed to learn. So
this observer only warns, and never pauses a run or blocks a release.
"""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass, replace
from typing import Final

from fleetfed.cloud_coordinator.coordinator.context import Context
from fleetfed.cloud_coordinator.coordinator.machine.state_machine import CoordinatorMachine
from fleetfed.cloud_coordinator.coordinator.round.observer import Findings, Observer
from fleetfed.cloud_coordinator.coordinator.round.result import ClosedRound
from fleetfed.shared.wire import codec
from fleetfed.shared.wire.metric import Metric

_ERROR_RATES_DOCUMENT: Final = "error_rates"
_REFERENCE_WINDOW_VERSIONS: Final = 20
"""The window is long, because a short one would let the reference follow a gradual rise and hide it."""
_DOUBLED_ERROR_VERSIONS_TO_WARN: Final = 4
_MIN_ERROR_RATE_FLOOR: Final = 0.01


@dataclass(frozen=True, slots=True, kw_only=True)
class ErrorRates:
    """The recent error rates of one model; durable.

    Attributes:
        since: The last version that came from a file or a rollback. The rates belong to versions trained from it.
        run: The first round of the run that measured the latest rate.
        usual: The last rates that had not doubled, oldest first.
        latest: The latest rate.
        doubled: The number of versions in a row whose rate had doubled.
    """

    since: int = 0
    run: int = 0
    usual: tuple[float, ...] = ()
    latest: float = 0.0
    doubled: int = 0

    @property
    def reference(self) -> float:
        """The second-lowest usual rate, so that one lucky score does not count."""
        return max(sorted(self.usual)[:2], default=1.0)

    def after(self, rate: float, examples: int) -> ErrorRates:
        """Add the rate of one more version, on this many examples."""
        # A few errors can double by chance, so add a floor to both rates before comparing them.
        floor = max(_MIN_ERROR_RATE_FLOOR, examples**-0.5)
        if rate + floor > 2 * (self.reference + floor):
            return replace(self, latest=rate, doubled=self.doubled + 1)
        return replace(self, latest=rate, doubled=0, usual=(*self.usual, rate)[-_REFERENCE_WINDOW_VERSIONS:])


@dataclass(kw_only=True, eq=False)
class ErrorRateObserver(Observer):
    """Warns about a doubled error rate until the next run starts.

    A falling rate does not clear the warning, because the model may only have learned the wrong labels.
    """

    context: Context
    machine: CoordinatorMachine

    def __post_init__(self) -> None:
        self._rates = (
            self.context.store.decoded_document(_ERROR_RATES_DOCUMENT, ErrorRates, description="error rates")
            or ErrorRates()
        )

    def record(self, result: ClosedRound) -> Findings:
        """Add the error rate that a training round has measured."""
        if result.new_version is None or result.plan.train.metric is not Metric.ACCURACY:
            return Findings()
        meta = result.new_version.meta
        if meta.holdout_score is None:
            return Findings()
        rates = self._rates
        run = self.machine.run.first_round
        was_reported = rates.doubled >= _DOUBLED_ERROR_VERSIONS_TO_WARN
        if was_reported and rates.run == run:
            return Findings()
        if was_reported or rates.since != result.plan.train.since:
            rates = ErrorRates(since=result.plan.train.since)
        self._rates = replace(rates.after(1 - meta.holdout_score, meta.holdout_examples), run=run)
        self.context.store.put_document(_ERROR_RATES_DOCUMENT, codec.encode(self._rates))
        return Findings()

    def warnings(self) -> Iterator[str]:
        """Name the possible causes of a doubled error rate."""
        rates = self._rates
        if rates.doubled >= _DOUBLED_ERROR_VERSIONS_TO_WARN and rates.run == self.machine.run.first_round:
            yield (
                f"the held-out error rate rose from {rates.reference:.0%} to {rates.latest:.0%} during this "
                "run. Possible causes are wrong labels or a faulty sensor at a device, a hostile device, a high "
                "learning rate, or new data. Devices find only simple mistakes. A [validation] set keeps other wrong "
                "labels out of releases, and a few hundred examples are enough. See docs/runbooks/poisoning.md"
            )
