"""Base class of all state machines: one event handler and a table of allowed transitions.

A machine only decides. `Machine.handle` takes an event and the time, and returns instructions. The role's
``runtime.py`` executes them, and feeds their results back as events. A machine has no clock, randomness or I/O.

>>> class Light(StrEnum):
...     OFF = "off"
...     ON = "on"
...     BROKEN = "broken"
>>> @dataclass(frozen=True)
... class Pressed: ...
>>> @dataclass(frozen=True)
... class Overloaded: ...
>>> class Lamp(Machine[Light, Pressed | Overloaded, str]):
...     NAME = "lamp"
...     MOVES = {Light.OFF: {Light.ON}, Light.ON: {Light.OFF, Light.BROKEN}}
...     def _decide(self, event, now):
...         match event:
...             case Pressed() if self.state is Light.BROKEN:
...                 return []
...             case Pressed():
...                 self.state = Light.ON if self.state is Light.OFF else Light.OFF
...             case Overloaded():
...                 self.state = Light.BROKEN
...             case _:
...                 assert_never(event)
...         return [f"light {self.state}"]
>>> lamp = Lamp(Light.OFF)
>>> lamp.handle(Pressed(), now=0)
['light on']
>>> lamp.handle(Overloaded(), now=1)
['light broken']
"""

from __future__ import annotations

import logging
from abc import ABC, abstractmethod
from collections import deque
from collections.abc import Mapping, Set
from dataclasses import dataclass
from enum import StrEnum
from typing import Any, ClassVar, Generic, TypeVar

from fleetfed.shared.clock import Milliseconds
from fleetfed.shared.errors import IllegalTransitionError

S = TypeVar("S", bound=StrEnum)
E = TypeVar("E")
A = TypeVar("A")

_log = logging.getLogger(__name__)

_MAX_RECENT_EVENTS = 40


class Machine(ABC, Generic[S, E, A]):
    """A state machine over states ``S`` that turns events ``E`` into instructions ``A``.

    Subclasses define `NAME`, `MOVES` and `_decide`. `_decide` dispatches on the event's type and ends in
    `assert_never`, so the type checker finds unhandled events. Every change to the machine goes through `handle`. Times
    are unix milliseconds.

    Attributes:
        NAME: the machine's name in error messages.
        MOVES: the allowed transitions from each state. A state without an entry is final.
    """

    NAME: ClassVar[str]
    MOVES: ClassVar[Mapping[Any, Set[Any]]]

    def __init__(self, state: S) -> None:
        self._state = state
        self._event = ""
        self._recent_events: deque[str] = deque(maxlen=_MAX_RECENT_EVENTS)

    @property
    def state(self) -> S:
        """The current state.

        Raises:
            IllegalTransitionError: on assignment, if the new state may not follow the current one.
        """
        return self._state

    @state.setter
    def state(self, state: S) -> None:
        if state is not self._state and state not in self.MOVES.get(self._state, ()):
            raise IllegalTransitionError(self.NAME, f"{self._state} -> {state}", self._event, self.recent_events)
        self._state = state

    @property
    def recent_events(self) -> tuple[str, ...]:
        """The last events handled, oldest first, each with its time and the states before and after it."""
        return tuple(self._recent_events)

    def handle(self, event: E, now: Milliseconds) -> list[A]:
        """Handle one event; return its instructions in order. Events are logged at level debug.

        Raises:
            IllegalTransitionError: the event would lead to a state that may not follow the current one.
        """
        previous_state = self._state
        self._event = type(event).__name__
        instructions = self._decide(event, now)
        self._recent_events.append(f"{now} {previous_state} --{self._event}--> {self._state}")
        if _log.isEnabledFor(logging.DEBUG):
            names = ", ".join(type(instruction).__name__ for instruction in instructions) or "nothing"
            _log.debug("%s: %s --%s--> %s: %s", self.NAME, previous_state, self._event, self._state, names)
        return instructions

    @abstractmethod
    def _decide(self, event: E, now: Milliseconds) -> list[A]:
        """Change the machine for one event, and return its instructions in order."""

    def next_deadline(self) -> Milliseconds | None:
        """Return the time of the machine's next timer event, in unix milliseconds; None for never."""
        return None

    def validate(self) -> None:
        """Assert every invariant; tests call it after each event."""

    @classmethod
    def diagram(cls) -> str:
        """`MOVES` as a Mermaid state diagram, as the documentation shows it."""
        moves = sorted(f"    {source} --> {target}" for source, targets in cls.MOVES.items() for target in targets)
        return "\n".join(("stateDiagram-v2", *moves))


@dataclass(frozen=True, slots=True)
class TimerFired:
    """The deadline from `Machine.next_deadline` has been reached."""
