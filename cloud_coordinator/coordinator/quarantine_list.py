"""Persist the quarantine list, and add devices that misbehave in rounds."""

from __future__ import annotations

import logging
from collections.abc import Collection, Mapping, Sequence
from dataclasses import replace

from fleetfed.cloud_coordinator.coordinator.config import QuarantineConfig
from fleetfed.cloud_coordinator.coordinator.quarantine import QUARANTINE, Quarantine, QuarantinedDevice
from fleetfed.cloud_coordinator.coordinator.storage.store import CoordinatorStore, own_message
from fleetfed.cloud_coordinator.coordinator.storage.tables import ExchangeRecord, RoundRecord
from fleetfed.shared.wire import codec
from fleetfed.shared.wire.messages import Proposal

_log = logging.getLogger(__name__)


class QuarantineList:
    """The durable `Quarantine`. Every change is part of the surrounding transaction.

    Args:
        store: The task's database.
        default: The default task's list, if this is a named task's. All tasks share its quarantined devices. Each has
            its own strikes, since they refer to its rounds.
    """

    def __init__(self, store: CoordinatorStore, default: QuarantineList | None = None) -> None:
        self._store, self._default = store, default or self
        self._stored = store.decoded_document(QUARANTINE, Quarantine, what="quarantine list") or Quarantine()
        self._all: list[QuarantineList] = default._all if default else []
        self._all.append(self)

    @property
    def current(self) -> Quarantine:
        """The stored quarantine."""
        return replace(self._stored, quarantined=self._default._stored.quarantined)

    @property
    def devices(self) -> Mapping[str, QuarantinedDevice]:
        """The quarantined devices, by id."""
        return self.current.quarantined

    def change(self, after: Quarantine) -> None:
        """Store a changed quarantine. It takes effect with the next plan."""
        if after == self.current:
            return
        for device in sorted(after.quarantined.keys() - self.devices.keys()):
            number, about = after.quarantined[device].round, {"device": device}
            _log.warning("round %d: %s is quarantined. See `fleetfed fleet quarantine`.", number, device, extra=about)
        released = self.devices.keys() - after.quarantined.keys()
        for each in self._all:
            kept = after.strikes if each is self else each._stored.strikes
            strikes = {device: rounds for device, rounds in kept.items() if device not in released}
            changed = Quarantine(strikes=strikes, quarantined=after.quarantined if each is self._default else {})
            if changed != each._stored:
                each._store.put_document(QUARANTINE, codec.encode(changed))
                each._stored = changed

    def add_bad_seals(self, devices: Collection[str], *, round: int, now: int, config: QuarantineConfig) -> None:
        """Quarantine devices whose sealed keys do not open, because each such update costs its site a sum."""
        self.change(self.current.add_bad_seals(devices, round=round, now=now, config=config))

    def add_outliers(self, record: RoundRecord, exchanges: Sequence[ExchangeRecord], config: QuarantineConfig) -> None:
        """Record the outliers that gateways reported in a finished round."""
        committed = {member.device for each in exchanges for member in each.members}
        reported = {
            name: (score, each.gateway)
            for each in exchanges
            for name, score in own_message(each.proposal, Proposal)[0].outliers.items()
            # A gateway can name any device, even one in another gateway's commit.
            if name not in committed
        }
        self.change(self.current.add_outliers(reported, round=record.number, now=record.closed, config=config))
