"""Persist the quarantine. All tasks share the quarantined devices, but each task has its own strikes."""

from __future__ import annotations

import logging
from collections.abc import Mapping
from dataclasses import replace
from typing import Final

from fleetfed.cloud_coordinator.coordinator.members.quarantine import QUARANTINE_DOCUMENT, Quarantine, QuarantinedDevice
from fleetfed.cloud_coordinator.coordinator.storage.store import CoordinatorStore
from fleetfed.shared.wire import codec

_log = logging.getLogger(__name__)

_STRIKES_DOCUMENT: Final = "strikes"
"""Each task stores its own strikes under this name."""


class _Document:
    """A stored part of the quarantine."""

    def __init__(self, store: CoordinatorStore, name: str) -> None:
        self._store = store
        self._name = name
        self.value = store.decoded_document(name, Quarantine, description="quarantine list") or Quarantine()

    def put(self, value: Quarantine) -> None:
        if value != self.value:
            self._store.put_document(self._name, codec.encode(value))
            self.value = value


class FleetQuarantine:
    """The quarantined devices, which are kept in the fleet's main database ``store``."""

    def __init__(self, store: CoordinatorStore) -> None:
        self._devices = _Document(store, QUARANTINE_DOCUMENT)
        self._strikes: list[_Document] = []

    def for_task(self, store: CoordinatorStore) -> QuarantineList:
        """Return the quarantine of the task that has this database."""
        self._strikes.append(_Document(store, _STRIKES_DOCUMENT))
        return QuarantineList(self, self._strikes[-1])

    @property
    def devices(self) -> dict[str, QuarantinedDevice]:
        """The quarantined devices, by id."""
        return self._devices.value.quarantined

    def change(self, devices: dict[str, QuarantinedDevice]) -> None:
        """Store the quarantined devices. A device that leaves quarantine loses its strikes in all tasks."""
        for device in sorted(devices.keys() - self.devices.keys()):
            number = devices[device].round
            about = {"device": device}
            _log.warning("round %d: %s is quarantined. See `fleetfed fleet quarantine`.", number, device, extra=about)
        for device in self.devices.keys() - devices.keys():
            for strikes in self._strikes:
                strikes.put(strikes.value.remove(device))
        self._devices.put(Quarantine(quarantined=devices))


class QuarantineList:
    """The durable `Quarantine` of one task. Its strikes are part of the task's open transaction."""

    def __init__(self, fleet: FleetQuarantine, strikes: _Document) -> None:
        self._fleet = fleet
        self._strikes = strikes

    @property
    def current(self) -> Quarantine:
        """The stored quarantine."""
        return replace(self._strikes.value, quarantined=self._fleet.devices)

    @property
    def devices(self) -> Mapping[str, QuarantinedDevice]:
        """The quarantined devices, by id."""
        return self._fleet.devices

    def change(self, quarantine: Quarantine) -> None:
        """Store a changed quarantine. It takes effect with the next plan."""
        self._strikes.put(Quarantine(strikes=quarantine.strikes))
        self._fleet.change(quarantine.quarantined)
