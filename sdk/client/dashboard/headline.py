"""Build the dashboard's headline: what the fleet is doing, and what delays it."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from typing import Final

from fleetfed.sdk.client.dashboard.view import View
from fleetfed.shared.clock import Milliseconds, format_countdown, format_duration
from fleetfed.shared.control.awaited import Naming, describe_absent, describe_awaited
from fleetfed.shared.control.states import State
from fleetfed.shared.wire.messages import Status

_TITLES_BY_STATE: Final[Mapping[str, str]] = {
    State.NO_MODEL: "No model yet",
    State.IDLE: "No rounds are running",
    State.WAITING: "Waiting for the next round",
    State.OPENING: "Opening a round",
    State.PAUSED: "Paused",
    State.FINISHED: "All rounds are done",
}
ROUND_STAGES: Final = ("Plan signed", "Devices train", "Updates summed", "Patch sent")
_STAGE_INDEX_BY_STATE: Final[Mapping[str, int]] = {State.OPENING: 0, State.COLLECTING: 1, State.STEPPING: 2}


@dataclass(frozen=True, slots=True, kw_only=True)
class Headline:
    """A description of the current round, or of the pause between rounds.

    Attributes:
        title: The state in a few words.
        run: The progress of the current run, and whether it is about to pause.
        doing: Details about the state.
        waits: What delays the round, if anything, and what an operator can do.
        stage: The index of the current stage in `ROUND_STAGES`, or -1 between rounds.
        part: The progress from 0 to 1 of the open round, or else of the run.
    """

    title: str
    run: str = ""
    doing: str = ""
    waits: str = ""
    stage: int = -1
    part: float = 0.0


def headline(view: View, *, now: Milliseconds) -> Headline:
    """Return the description of a view.

    Args:
        view: the state of the fleet.
        now: unix milliseconds.
    """
    status = view.status
    if status is None:
        return Headline(title="No status yet", doing="The coordinator has not published a status.")
    if status.nothing_to_train and status.state == State.IDLE:
        return Headline(
            title="Devices raise alarms locally",
            doing="The built-in detector needs no rounds.",
            waits=_describe_delay(status, view.naming, now),
        )
    is_open = status.state in (State.COLLECTING, State.STEPPING)
    current_round = min(status.made + is_open, status.rounds)
    run = f"{current_round} of {status.rounds} in this run" if status.rounds and current_round else ""
    return Headline(
        title=f"Round {status.round}" if is_open else _TITLES_BY_STATE.get(status.state, status.state),
        run=" · ".join(filter(None, (run, "pauses after this round" if status.pausing else ""))),
        doing=_describe_activity(status, view, now),
        waits=_describe_delay(status, view.naming, now),
        stage=_STAGE_INDEX_BY_STATE.get(status.state, -1),
        part=_progress_fraction(status),
    )


def _describe_activity(status: Status, view: View, now: Milliseconds) -> str:
    match status.state:
        case State.COLLECTING:
            remaining_ms = status.deadline - now
            answered = f"{status.accepted:,} of {status.expected:,} devices answered"
            parts = [answered if status.expected else "Devices are training"]
            # A wait for individual members has its own, earlier countdown, so do not show the deadline as well.
            if remaining_ms > 0 and not describe_awaited(status, now=now):
                parts.append(f"deadline in {format_countdown(remaining_ms)}")
            return " · ".join(parts)
        case State.STEPPING:
            return f"Aggregating the updates into version {status.version + 1}"
        case State.NO_MODEL:
            return "Publish the first model with `fleetfed model publish`"
        case _:
            parts = [f"Version {status.version}"]
            parts += [f"last round {format_duration(now - view.rounds[-1].closed)} ago"] if view.rounds else []
            return " · ".join(parts)


def _describe_delay(status: Status, naming: Naming, now: Milliseconds) -> str:
    if waiting := status.waiting_for or describe_awaited(status, now=now, naming=naming):
        return f"Waiting for {waiting}"
    if status.next_round - now >= 1000:
        return f"The next round begins in {format_countdown(status.next_round - now)}"
    if absent_members := describe_absent(status, naming=naming):
        return f"No longer waiting for {absent_members} (absent from recent rounds)"
    return ""


def _progress_fraction(status: Status) -> float:
    match status.state:
        case State.COLLECTING:
            return status.accepted / status.expected if status.expected else 0.0
        case State.STEPPING | State.FINISHED:
            return 1.0
        case _:
            return min(1.0, status.made / status.rounds) if status.rounds else 0.0
