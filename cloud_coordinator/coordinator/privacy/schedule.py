"""Estimate when a schedule of DP rounds has spent its budget. Pure."""

from __future__ import annotations

import math
from typing import Final

from fleetfed.cloud_coordinator.coordinator.settings.rounds import RoundConfig

_SECONDS_PER_DAY: Final = 86_400


def is_private_schedule(config: RoundConfig) -> bool:
    """Return whether these settings open DP rounds at intervals until an operator stops them."""
    is_endless = config.repeat > 0 or (config.interval > 0 and not config.rounds)
    return is_endless and config.privacy is not None


def rounds_per_budget(config: RoundConfig) -> int:
    """Return the number of DP rounds in which an average device uses all its participations."""
    assert config.privacy is not None
    rounds_per_participation = config.privacy.separation - 1 + 1 / config.selection.fraction
    return round(config.privacy.participations * rounds_per_participation)


def describe_end(config: RoundConfig, rounds_left: int) -> str:
    """Return the warning that the budget ends after ``rounds_left`` more rounds. It ignores the time to train."""
    if not rounds_left:
        return "the privacy budget is never renewed, and the devices of the earlier rounds have probably spent theirs"
    rounds = "1 more round" if rounds_left == 1 else f"{rounds_left} more rounds"
    warning = f"the privacy budget is never renewed. It ends after about {rounds}"
    repeats = 0
    if config.rounds:
        repeats = (rounds_left - 1) // config.rounds
        warning += f", in run {repeats + 1}"
    elif config.repeat:
        # A target or early stopping ends these runs, so their length is unknown.
        return warning
    seconds = repeats * max(config.repeat, config.interval) + (rounds_left - 1 - repeats) * config.interval
    return f"{warning}, on day {math.floor(seconds / _SECONDS_PER_DAY) + 1} (today is day 1)"
