"""The device list: what a gateway reports of each device below it. It is for operators, and sent rarely.

The device count counts devices and changes with every answer; this list names them. Nothing depends on it but the
estimate of how many devices a round selects.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field
from enum import StrEnum
from typing import Annotated, Final

from fleetfed.shared.schema import Length, if_unknown
from fleetfed.shared.wire import limits
from fleetfed.shared.wire.codec import SPARSE
from fleetfed.shared.wire.fields import Count, Id, Millis
from fleetfed.shared.wire.messages import MemberStatus

MAX_LABELS: Final = 400
"""Characters of all labels of one device that are passed on."""

Labels = Annotated[dict[Annotated[str, Length(0, MAX_LABELS)], Annotated[str, Length(0, MAX_LABELS)]], Length(0, 32)]


class DeviceOutcome(StrEnum):
    """The outcome of a device's last round, as far as its gateway knows."""

    ACCEPTED = "accepted"
    LEFT_OUT = "left_out"
    """Its update was accepted, and then left out: an outlier, or the coordinator's decision."""
    DECLINED = "declined"
    REJECTED = "rejected"
    SILENT = "silent"
    """It was invited and did not answer in time."""
    NONE = "none"
    """No round since the gateway started."""


@dataclass(frozen=True, slots=True, kw_only=True)
class DeviceSummary(MemberStatus):
    """The status of one device.

    Attributes:
        heard: when it last said something of its own accord, by the gateway's clock; 0 for not since that started.
        contested: when two programs last used its identity at once, by the gateway's clock; 0 for never.
        absence: milliseconds for which it was last off or resting; 0 if its gateway has not seen it return.
        labels: its own, as many as fit `MAX_LABELS`.
        round: the last round that invited it; 0 for none since the gateway started.
        version: of the model that it last trained, or declined to train.
        outcome, reason: how that round ended for it; in a private round no reason that tells of its data.
    """

    id: Id
    site: Id
    heard: Millis = 0
    contested: Millis = 0
    absence: Millis = field(default=0, metadata=SPARSE)
    labels: Labels = field(default_factory=dict)
    round: Count = 0
    version: Count = 0
    outcome: DeviceOutcome = field(default=DeviceOutcome.NONE, metadata=if_unknown(DeviceOutcome.NONE))
    reason: Annotated[str, Length(0, 64)] = ""


@dataclass(frozen=True, slots=True, kw_only=True)
class DeviceList:
    """A gateway's signed, retained list of the devices in its subtree.

    Attributes:
        at: when it was made, by the gateway's clock.
        devices: as many as one message holds.
        truncated: whether there are more.
    """

    at: Millis = 0
    devices: Annotated[tuple[DeviceSummary, ...], Length(0, limits.MAX_LISTED)] = ()
    truncated: bool = False


def truncate_labels(labels: Mapping[str, str]) -> dict[str, str]:
    """Return the first labels, by name, that together fit `MAX_LABELS`."""
    found: dict[str, str] = {}
    left = MAX_LABELS
    for name, value in sorted(labels.items()):
        left -= len(name) + len(value)
        if left < 0:
            break
        found[name] = value
    return found
