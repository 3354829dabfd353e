"""Quarantine devices that misbehave in rounds, and keep quarantined devices out of plans."""

from __future__ import annotations

import contextlib
from collections.abc import Collection, Iterator
from dataclasses import dataclass

from fleetfed.cloud_coordinator.coordinator.context import Context
from fleetfed.cloud_coordinator.coordinator.members.fleet import KnownFleet
from fleetfed.cloud_coordinator.coordinator.members.quarantine_list import QuarantineList
from fleetfed.cloud_coordinator.coordinator.round.observer import Findings, Observer
from fleetfed.cloud_coordinator.coordinator.round.result import ClosedRound
from fleetfed.cloud_coordinator.coordinator.settings.rounds import RoundConfig
from fleetfed.cloud_coordinator.coordinator.storage.store import decode_stored_message
from fleetfed.cloud_coordinator.coordinator.storage.tables import ExchangeRecord
from fleetfed.shared.errors import RejectReason, RemoteProtocolError
from fleetfed.shared.wire.envelope import MessageKind, parse_header
from fleetfed.shared.wire.messages import Commit, Proposal


@dataclass(kw_only=True, eq=False)
class QuarantineObserver(Observer):
    """Records a strike for each outlier, and quarantines devices whose sealed seeds cannot be decrypted."""

    context: Context
    fleet: KnownFleet
    quarantine: QuarantineList

    def left_out(self, config: RoundConfig) -> Collection[str]:
        """Return the quarantined devices."""
        return self.quarantine.devices

    def record(self, result: ClosedRound) -> Findings:
        """Add the round's strikes."""
        number = result.record.number
        now = result.record.closed
        limit = result.config.quarantine_strikes
        bad_seal_devices = [device for exchange in result.exchanges for device in self._bad_seals(exchange)]
        updated = self.quarantine.current.add_bad_seals(bad_seal_devices, round=number, now=now, limit=limit)
        outliers = self._own_devices(result.updates.outliers(result.exchanges))
        self.quarantine.change(updated.add_outliers(outliers, round=number, now=now, limit=limit))
        return Findings()

    def _own_devices(self, outliers: dict[str, tuple[float, str]]) -> dict[str, tuple[float, str]]:
        """Drop the reports about devices that another gateway lists, so that a gateway can harm only its own sites."""
        if not outliers:
            return outliers
        listed = (
            (gateway, device.id) for gateway, device_list in self.fleet.lists.items() for device in device_list.devices
        )
        foreign = {device for gateway, device in listed if device in outliers and outliers[device][1] != gateway}
        return {device: report for device, report in outliers.items() if device not in foreign}

    def _bad_seals(self, exchange: ExchangeRecord) -> Iterator[str]:
        """Yield the devices that signed an update whose sealed seed cannot be decrypted."""
        if RejectReason.BAD_BOX not in exchange.excluded:
            return
        commit, signed = decode_stored_message(exchange.commit, Commit)
        for raw in decode_stored_message(exchange.proposal, Proposal)[0].headers:
            with contextlib.suppress(RemoteProtocolError):
                header = parse_header(raw)
                if commit.excluded.get(header.hash.hex()) == RejectReason.BAD_BOX:
                    # Verify at the time of the commit, because the update may have expired since.
                    yield self.context.verifier.header(header, kind=MessageKind.UPDATE, now=signed.fields.issued_at).id
