"""The device list: what a gateway reports of each device in its subtree. It is for operators, and sent rarely.

The device count has only numbers, and changes with every answer. This list names the devices. Only the estimate of how
many devices a round selects depends on it.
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

MAX_LABEL_CHARACTERS_PER_DEVICE: Final = 400
"""A gateway forwards at most this many characters of one device's label names and values."""

Labels = Annotated[
    dict[
        Annotated[str, Length(0, MAX_LABEL_CHARACTERS_PER_DEVICE)],
        Annotated[str, Length(0, MAX_LABEL_CHARACTERS_PER_DEVICE)],
    ],
    Length(0, 32),
]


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
    """It has had no round since the gateway started, or its last one ended before its answer was due."""


@dataclass(frozen=True, slots=True, kw_only=True)
class DeviceSummary(MemberStatus):
    """The status of one device.

    Attributes:
        heard: when the device last sent a message unprompted, by the gateway's clock; 0 for none since the gateway
            started.
        contested: when two programs last used its identity at once, by the gateway's clock; 0 for never.
        absence: the length in milliseconds of the device's last time offline or resting; 0 if no return was seen.
        labels: the device's labels, as many as fit `MAX_LABEL_CHARACTERS_PER_DEVICE`.
        round: the last round that invited the device; 0 for none since the gateway started.
        version: the model version that the device last trained, or declined to train.
        outcome, reason: how ``round`` ended for the device. A DP round omits reasons that reveal anything about data.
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
        at: when the list was made, by the gateway's clock.
        devices: as many as one message holds.
        truncated: whether devices were omitted.
    """

    at: Millis = 0
    devices: Annotated[tuple[DeviceSummary, ...], Length(0, limits.MAX_DEVICES_LISTED_UPSTREAM)] = ()
    truncated: bool = False


def truncate_labels(labels: Mapping[str, str]) -> dict[str, str]:
    """Return the first labels, by name, that together fit `MAX_LABEL_CHARACTERS_PER_DEVICE`."""
    truncated: dict[str, str] = {}
    free_characters = MAX_LABEL_CHARACTERS_PER_DEVICE
    for name, value in sorted(labels.items()):
        free_characters -= len(name) + len(value)
        if free_characters < 0:
            break
        truncated[name] = value
    return truncated
