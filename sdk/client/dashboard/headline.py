"""Build the dashboard's headline: what the fleet is doing, and what delays it."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from typing import Final

from fleetfed.sdk.client.dashboard.view import View
from fleetfed.shared.clock import format_countdown, format_duration
from fleetfed.shared.control.awaited import Naming, absent, awaited
from fleetfed.shared.control.states import State
from fleetfed.shared.wire.messages import Status

_TITLES: Final[Mapping[str, str]] = {
    State.NO_MODEL: "No model yet",
    State.IDLE: "No rounds are running",
    State.WAITING: "Waiting for the next round",
    State.OPENING: "Opening a round",
    State.PAUSED: "Paused",
    State.FINISHED: "All rounds are done",
}
STAGES: Final = ("Plan signed", "Devices train", "Updates summed", "Patch sent")
"""What happens in each round, in order."""
_STAGE: Final[Mapping[str, int]] = {State.OPENING: 0, State.COLLECTING: 1, State.STEPPING: 2}


@dataclass(frozen=True, slots=True, kw_only=True)
class Headline:
    """A description of the current round, or of the pause between rounds.

    Attributes:
        title: The state in a few words.
        run: The progress of the current run, and whether it is about to pause.
        doing: Details about the state.
        waits: What delays the round, if anything, and what an operator can do.
        stage: The index of the current stage in `STAGES`, or -1 between rounds.
        part: The progress from 0 to 1 of the open round, or else of the run.
    """

    title: str
    run: str = ""
    doing: str = ""
    waits: str = ""
    stage: int = -1
    part: float = 0.0


def headline(view: View, *, now: int) -> Headline:
    """Return the description of a view.

    Args:
        view: the state of the fleet.
        now: unix milliseconds.
    """
    status = view.status
    if status is None:
        return Headline(title="No status yet", doing="The coordinator has not published a status.")
    is_open = status.state in (State.COLLECTING, State.STEPPING)
    present = min(status.made + is_open, status.rounds)
    run = f"{present} of {status.rounds} in this run" if status.rounds and present else ""
    return Headline(
        title=f"Round {status.round}" if is_open else _TITLES.get(status.state, status.state),
        run=" · ".join(filter(None, (run, "pauses after this round" if status.pausing else ""))),
        doing=_doing(status, view, now),
        waits=_waits(status, view.naming, now),
        stage=_STAGE.get(status.state, -1),
        part=_part(status),
    )


def _doing(status: Status, view: View, now: int) -> str:
    match status.state:
        case State.COLLECTING:
            left = status.deadline - now
            answered = f"{status.accepted:,} of {status.expected:,} devices answered"
            parts = [answered if status.expected else "Devices are training"]
            # The wait for single members ends before the deadline, and has its own countdown.
            if left > 0 and not awaited(status, now=now):
                parts.append(f"deadline in {format_countdown(left)}")
            return " · ".join(parts)
        case State.STEPPING:
            return f"Aggregating the updates into version {status.version + 1}"
        case State.NO_MODEL:
            return "Publish the first model with `fleetfed model publish`"
        case _:
            parts = [f"Version {status.version}"]
            parts += [f"last round {format_duration(now - view.rounds[-1].closed)} ago"] if view.rounds else []
            return " · ".join(parts)


def _waits(status: Status, naming: Naming, now: int) -> str:
    if waiting := status.waiting_for or awaited(status, now=now, naming=naming):
        return f"Waiting for {waiting}"
    if status.next_round - now >= 1000:
        return f"The next round begins in {format_countdown(status.next_round - now)}"
    if gone := absent(status, naming=naming):
        return f"No longer waiting for {gone} (absent from recent rounds)"
    return ""


def _part(status: Status) -> float:
    match status.state:
        case State.COLLECTING:
            return status.accepted / status.expected if status.expected else 0.0
        case State.STEPPING | State.FINISHED:
            return 1.0
        case _:
            return min(1.0, status.made / status.rounds) if status.rounds else 0.0
