"""Device telemetry for operators (`Verb.TELEMETRY`): unsigned, sent at QoS 0 and not retained.

No decision depends on it, because anybody who controls a device's connection can forge it. A field is 0 where the
policy or the privacy ledger forbids it (`fleetfed.device.modes.disclosure`).
"""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import Annotated, Final

from fleetfed.shared.schema import Length
from fleetfed.shared.wire.fields import Count, Label, Millis, Tally

MAX_TELEMETRY_BYTES: Final = 4096
"""A typical message has 300 bytes."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Telemetry:
    """A device's telemetry. All counters except the byte counts reset when the process starts.

    Attributes:
        started: when the process started, by the device's clock.
        sent, received: bytes on its connection, since its state directory was made.
        cpu: milliseconds of CPU time; 0 with a privacy ledger.
        memory, memory_peak: bytes; 0 with a privacy ledger.
        trained: milliseconds of training; 0 with a privacy ledger.
        model_version: the version that the device has; 0 for none.
        released_version: the version that its applications use; 0 for none, and with a privacy ledger.
        rounds: the number of finished rounds, by outcome.
        reasons: the number of declined or rejected rounds, by reason.
        rejected: the number of messages that the device itself rejected, by reason.
        participations, most: the number of rounds in its privacy ledger, and their limit; 0 before the first DP round.
    """

    started: Millis = 0
    sent: Count = 0
    received: Count = 0
    cpu: Count = 0
    memory: Count = 0
    memory_peak: Count = 0
    trained: Count = 0
    model_version: Count = 0
    released_version: Count = 0
    rounds: Annotated[dict[Label, Tally], Length(0, 16)] = field(default_factory=dict)
    reasons: Annotated[dict[Label, Tally], Length(0, 64)] = field(default_factory=dict)
    rejected: Annotated[dict[Label, Tally], Length(0, 64)] = field(default_factory=dict)
    participations: Count = 0
    most: Count = 0
