from __future__ import annotations

from dataclasses import dataclass
from enum import StrEnum
from typing import ClassVar, assert_never

import pytest

from fleetfed.shared.errors import IllegalTransitionError
from fleetfed.shared.machine import Machine


class Door(StrEnum):
    OPEN = "open"
    SHUT = "shut"
    LOCKED = "locked"


@dataclass(frozen=True)
class Push:
    pass


@dataclass(frozen=True)
class Lock:
    pass


class DoorMachine(Machine[Door, Push | Lock, str]):
    NAME = "door"
    MOVES: ClassVar = {Door.OPEN: {Door.SHUT}, Door.SHUT: {Door.OPEN, Door.LOCKED}}

    def _decide(self, event: Push | Lock, now: int) -> list[str]:
        match event:
            case Push():
                self.state = Door.OPEN if self.state is Door.SHUT else Door.SHUT
            case Lock():
                self.state = Door.LOCKED
            case _:
                assert_never(event)
        return [f"{self.state} at {now}"]


def test_an_event_changes_the_state_and_returns_instructions() -> None:
    door = DoorMachine(Door.OPEN)
    assert door.handle(Push(), 5) == ["shut at 5"]
    assert door.state is Door.SHUT
    assert door.handle(Lock(), 6) == ["locked at 6"]
    assert door.recent_events == ("5 open --Push--> shut", "6 shut --Lock--> locked")


def test_transition_is_logged_with_event_states_and_instructions(caplog: pytest.LogCaptureFixture) -> None:
    caplog.set_level("DEBUG")
    DoorMachine(Door.OPEN).handle(Push(), 5)
    assert caplog.messages == ["door: open --Push--> shut: str"]


def test_illegal_transition_is_rejected_with_the_recent_event_history() -> None:
    door = DoorMachine(Door.SHUT)
    door.handle(Push(), 5)
    with pytest.raises(IllegalTransitionError, match="Lock is not allowed in state open -> locked") as caught:
        door.handle(Lock(), 6)
    assert "5 shut --Push--> open" in str(caught.value)
    assert door.state is Door.OPEN


def test_transition_out_of_a_final_state_is_rejected() -> None:
    with pytest.raises(IllegalTransitionError):
        DoorMachine(Door.LOCKED).handle(Push(), 1)


def test_self_transition_is_allowed_in_a_final_state() -> None:
    assert DoorMachine(Door.LOCKED).handle(Lock(), 1) == ["locked at 1"]


def test_state_diagram_lists_the_allowed_transitions() -> None:
    assert DoorMachine.diagram().splitlines() == [
        "stateDiagram-v2",
        "    open --> shut",
        "    shut --> locked",
        "    shut --> open",
    ]
