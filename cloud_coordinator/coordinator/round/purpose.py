"""The interface of a round's purpose. docs/contributing/extend.md shows how to add one."""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Callable, Sequence
from dataclasses import dataclass

from fleetfed.cloud_coordinator.coordinator.machine import events
from fleetfed.cloud_coordinator.coordinator.round.result import ClosedRound
from fleetfed.cloud_coordinator.coordinator.settings.rounds import RoundConfig
from fleetfed.shared.wire.messages import Purpose


@dataclass(frozen=True, slots=True)
class Finish:
    """The end of a round, computed but not stored yet.

    Attributes:
        result: The round with its outcome, or None if ``store`` returns an event that aborts it.
        store: Stores the purpose's results, and returns the event that ends the round. It runs in the transaction.
    """

    result: ClosedRound | None
    store: Callable[[], events.Event]


class PurposeHandler(ABC):
    """The coordinator's part in the rounds with one purpose."""

    @abstractmethod
    def purpose(self, config: RoundConfig, request: events.MeasurementRequested | None) -> Purpose:
        """Return the purpose for the next plan. There is no ``request`` for a training round.

        Raises:
            ConfigError, ValueError: The settings do not fit the model.
            RemoteProtocolError: The policy does not allow the model.
        """

    def opened(self) -> None:  # noqa: B027 - optional
        """Store what the result of the new round depends on. This runs in the transaction that opens it."""

    @abstractmethod
    async def finish(self, closed: ClosedRound) -> Finish:
        """Compute the result of a round that has enough contributors. After a crash, this is called again."""

    def aborted(self, result: ClosedRound) -> Sequence[events.Event]:
        """Return the events that follow from an aborted round, which is already archived."""
        return ()
