"""Name the limits that make a round differ from FedAvg, and warn about persistent ones. Pure."""

from __future__ import annotations

from collections.abc import Collection, Sequence
from enum import StrEnum
from typing import Final

_WARNING_WINDOW_ROUNDS: Final = 5
_MIN_LIMITED_ROUNDS_TO_WARN: Final = 3


class Limit(StrEnum):
    """A stable label in the ``limits`` of a round's row."""

    CLIPS = "clips"
    ROBUST = "robust"
    WEIGHT_CAP = "weight_cap"
    TOTAL_WEIGHT = "total_weight"
    OUTLIERS = "outliers"
    QUARANTINE = "quarantine"
    LARGEST_STEP = "largest_step"
    LARGEST_DP_STEP = "largest_dp_step"
    NOISE_CLIP = "noise_clip"
    NOISE_STEP = "noise_step"
    DAMPED = "damped"
    ENLARGED = "enlarged"
    PATCH = "patch"
    RELEASE = "release"


_IMMEDIATE_WARNING_LIMITS: Final = (
    Limit.LARGEST_STEP,
    Limit.LARGEST_DP_STEP,
    Limit.NOISE_CLIP,
    Limit.ENLARGED,
    Limit.PATCH,
    Limit.RELEASE,
)
"""The limits that cause a warning if they applied in the last round."""
_WARNING_MESSAGES: Final = {
    Limit.CLIPS: "devices report updates that are too large for the widest clips. A device may have faulty data, or "
    "send false reports. If the updates are honest, raise clips.reach",
    Limit.ROBUST: "the robust rule clips updates that are far larger than the typical one. To learn what few devices "
    "have seen, set aggregation.robust = 'none'",
    Limit.WEIGHT_CAP: "some devices have more examples than count toward their weight. To weight them as FedAvg does, "
    "raise aggregation.weight_cap and the policy's weight_cap",
    Limit.TOTAL_WEIGHT: "the total weight that devices report has jumped, or exceeds their examples. It scales the "
    "step and the clips. If the amount of data has not changed, a device sends false reports. To bound their effect, "
    "lower aggregation.weight_cap",
    Limit.OUTLIERS: "gateways leave out updates as outliers. If these are honest, raise clips.reach, and keep "
    "aggregation.robust = 'none'",
    Limit.QUARANTINE: "devices were quarantined automatically, so their data is not learned. If they are honest, run "
    "`fleetfed fleet unquarantine DEVICE`, and raise clips.reach or set quarantine_strikes = 0",
    Limit.LARGEST_STEP: "the step was scaled down to fit the policy's largest_step. If this recurs, lower the learning "
    "rate, standardize the data, or raise largest_step in the policy",
    Limit.LARGEST_DP_STEP: "the step with its DP noise was scaled down to fit the policy's largest_step. If this "
    "recurs, lower privacy.clip, or raise largest_step in the policy",
    Limit.NOISE_CLIP: "the clip was lowered below privacy.clip to protect the model from the DP noise. To learn "
    "faster, use more devices, a larger privacy.epsilon or fewer privacy.participations",
    Limit.NOISE_STEP: "steps are scaled down to protect the model from the DP noise. Fewer devices took part than "
    "expected, or the server optimizer amplifies the noise. If most devices have spent their budgets, end the run",
    Limit.DAMPED: "steps are damped, because the sketch's noise would outweigh their progress. To learn at full speed, "
    "raise or remove aggregation.update_bytes",
    Limit.ENLARGED: "updates are larger than the default budget, because the sums show that a smaller sketch costs "
    "progress. A malicious device can cause this too. To limit the traffic, set aggregation.update_bytes",
    Limit.PATCH: "the patch exceeds its budget even at the coarsest resolution. Raise aggregation.update_bytes, or use "
    "the default server optimizer",
    Limit.RELEASE: "applications do not get the latest versions, because they have not passed the gate. See "
    "`fleetfed release list`",
}


def limit_warnings(rounds: Sequence[Collection[str]]) -> list[str]:
    """Return a warning, with its remedy, for each limit that applied in three of the last five rounds.

    For the limits in `_IMMEDIATE_WARNING_LIMITS`, the last round is enough.

    Args:
        rounds: The ``limits`` of each round that made a version, oldest first.
    """
    recent = rounds[-_WARNING_WINDOW_ROUNDS:]
    last = rounds[-1] if rounds else ()
    return [
        warning
        for limit, warning in _WARNING_MESSAGES.items()
        if sum(limit in applied_limits for applied_limits in recent) >= _MIN_LIMITED_ROUNDS_TO_WARN
        or (limit in _IMMEDIATE_WARNING_LIMITS and limit in last)
    ]


def past_warnings(rounds: Sequence[Collection[str]]) -> list[str]:
    """Return every warning that `limit_warnings` gave after any of these rounds, without duplicates."""
    windows = (rounds[max(end - _WARNING_WINDOW_ROUNDS, 0) : end] for end, last in enumerate(rounds, start=1) if last)
    return list(dict.fromkeys(warning for window in windows for warning in limit_warnings(window)))
