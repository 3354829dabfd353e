"""Statistics rounds: keep the summed answers, which the operator's client fetches and decodes."""

from __future__ import annotations

from dataclasses import dataclass

import numpy as np

from fleetfed.cloud_coordinator.coordinator.context import Context
from fleetfed.cloud_coordinator.coordinator.machine import events
from fleetfed.cloud_coordinator.coordinator.round.purpose import Finish, PurposeHandler
from fleetfed.cloud_coordinator.coordinator.round.result import ClosedRound
from fleetfed.cloud_coordinator.coordinator.settings.rounds import RoundConfig
from fleetfed.cloud_coordinator.coordinator.storage.tables import STATISTICS_DOCUMENT, StatisticsSum
from fleetfed.shared.wire import codec
from fleetfed.shared.wire.analytics import StatisticsQuery
from fleetfed.shared.wire.messages import Outcome


@dataclass(kw_only=True, eq=False)
class StatisticsRounds(PurposeHandler):
    """The handler of `StatisticsQuery`."""

    context: Context

    def purpose(self, config: RoundConfig, request: events.MeasurementRequested | None) -> StatisticsQuery:
        """Pass the operator's query on to the devices."""
        assert request is not None
        assert isinstance(request.subject, StatisticsQuery)
        return request.subject

    async def finish(self, closed: ClosedRound) -> Finish:
        """Read the answers from the sum."""
        words = np.array(closed.sum.total().meta().answer, dtype="<u8").tobytes()

        def store() -> events.MeasurementStored:
            # Only the latest result is kept: it is as large as a small model.
            result = StatisticsSum(round=closed.record.number, words=words)
            self.context.store.put_document(STATISTICS_DOCUMENT, codec.encode(result))
            return events.MeasurementStored()

        return Finish(closed.ended(Outcome.ANSWERED, {}, now=self.context.clock()), store)
