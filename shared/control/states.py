"""The states that the coordinator reports to operators."""

from __future__ import annotations

from enum import StrEnum


class State(StrEnum):
    """The state of the coordinator."""

    NO_MODEL = "no_model"
    """No model has been published yet."""
    IDLE = "idle"
    """No operator has requested rounds."""
    WAITING = "waiting"
    """Rounds are requested, but the fleet is not ready or the interval is not over."""
    OPENING = "opening"
    """A plan is being signed and stored."""
    COLLECTING = "collecting"
    """A round is open."""
    STEPPING = "stepping"
    """The round is closed, and its version is being computed."""
    PAUSED = "paused"
    """An operator paused the rounds, or the model diverged."""
    FINISHED = "finished"
    """The requested number of rounds or the target score is reached."""
