"""Quarantine devices whose updates were repeatedly outliers. Pure.

Each proposal reports the outliers that its gateway left out. A device is quarantined if it was an outlier in
too many of its recent rounds. Later plans list it as quarantined, so it does not train, its gateway does not wait for
it, and nothing that it sends counts. A quarantine does not expire. An operator must inspect and unquarantine the
device.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field, replace
from typing import Annotated, Final

from fleetfed.cloud_coordinator.coordinator.settings.rounds import STRIKE_WINDOW_ROUNDS
from fleetfed.shared.clock import Milliseconds
from fleetfed.shared.schema import Length
from fleetfed.shared.wire import limits
from fleetfed.shared.wire.fields import Count, Id, Millis, Text

QUARANTINE_DOCUMENT: Final = "quarantine"
_BAD_SEAL_MESSAGE: Final = "it signed an update whose sealed box cannot be opened or contains another device's seed"


@dataclass(frozen=True, slots=True, kw_only=True)
class Strike:
    """One round in which a device was an outlier."""

    round: Count
    score: float
    gateway: Id


@dataclass(frozen=True, slots=True, kw_only=True)
class QuarantinedDevice:
    """A quarantined device.

    Attributes:
        reason: The reason, as operators see it.
        since: When the quarantine began, in unix milliseconds.
        round: The last round before the device was quarantined.
        by: The operator, or empty for an automatic quarantine.
        withdrawn: Whether ``fleetfed fleet withdraw`` has deleted the device's records.
    """

    reason: Text
    since: Millis
    round: Count
    by: Annotated[str, Length(0, limits.MAX_ID_CHARACTERS)] = ""
    withdrawn: bool = False


@dataclass(frozen=True, slots=True, kw_only=True)
class Quarantine:
    """The strikes and the quarantined devices. Changes are stored in the transaction of the round that caused them.

    Attributes:
        strikes: The last strikes of each device, oldest first.
        quarantined: Quarantined devices.
    """

    strikes: Annotated[dict[Id, tuple[Strike, ...]], Length(0, limits.MAX_COHORT_DEVICES)] = field(default_factory=dict)
    quarantined: Annotated[dict[Id, QuarantinedDevice], Length(0, limits.MAX_QUARANTINED_DEVICES)] = field(
        default_factory=dict
    )

    def add_outliers(
        self, outliers: Mapping[str, tuple[float, str]], *, round: int, now: Milliseconds, limit: int
    ) -> Quarantine:
        """Return the quarantine after a round with these outliers.

        Args:
            outliers: Maps each device to its score and the gateway that reported it.
            round: The round's number.
            now: The current time, in unix milliseconds.
            limit: The number of strikes after which a device is quarantined, or 0 for never.
        """
        oldest = round - STRIKE_WINDOW_ROUNDS
        strikes = {
            device: recent
            for device, device_strikes in self.strikes.items()
            if (recent := tuple(strike for strike in device_strikes if strike.round > oldest))
        }
        quarantined = dict(self.quarantined)
        for device, (score, gateway) in sorted(outliers.items()):
            strikes[device] = (*strikes.get(device, ()), Strike(round=round, score=score, gateway=gateway))
            count = len(strikes[device])
            if not 0 < limit <= count or device in quarantined or len(quarantined) >= limits.MAX_QUARANTINED_DEVICES:
                continue
            scores = ", ".join(f"{strike.score:.1f}" for strike in strikes[device][-5:])
            reason = f"an outlier in {count} of the last {STRIKE_WINDOW_ROUNDS} rounds (scores {scores})"
            quarantined[device] = QuarantinedDevice(reason=reason, since=now, round=round)
        return replace(self, strikes=strikes, quarantined=quarantined)

    def add(self, device: str, entry: QuarantinedDevice) -> Quarantine:
        """Return the quarantine with one more device, or unchanged if it is full."""
        if device not in self.quarantined and len(self.quarantined) >= limits.MAX_QUARANTINED_DEVICES:
            return self
        return replace(self, quarantined={**self.quarantined, device: entry})

    def add_bad_seals(self, devices: Iterable[str], *, round: int, now: Milliseconds, limit: int) -> Quarantine:
        """Quarantine the devices whose sealed seeds cannot be decrypted, after one offense, unless ``limit`` is 0."""
        entry = QuarantinedDevice(reason=_BAD_SEAL_MESSAGE, since=now, round=round)
        updated = self
        for device in sorted(set(devices) - self.quarantined.keys()) if limit else ():
            updated = updated.add(device, entry)
        return updated

    def remove(self, device: str) -> Quarantine:
        """Return the quarantine without a device, whose earlier strikes no longer count."""
        return replace(
            self,
            strikes={name: strikes for name, strikes in self.strikes.items() if name != device},
            quarantined={name: entry for name, entry in self.quarantined.items() if name != device},
        )
