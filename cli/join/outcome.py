"""The checks that `fleetfed join` runs on a service, and what their results mean."""

from __future__ import annotations

from dataclasses import dataclass, field
from enum import StrEnum
from typing import Final


class Check(StrEnum):
    """A check. Releases compare their results by these names, so the names never change."""

    PROCESS = "process"
    """The service runs, can read its state, and does not restart."""
    CONNECTION = "connection"
    HEALTH = "health"
    """The status of a connected service shows no problem, as for `fleetfed join --check`."""
    TRIAL = "trial"
    """A device's trial step neither crashes nor hangs. It has the following three checks for each task."""
    RUNTIME = "runtime"
    DATA = "data"
    TRAINING = "training"


SELF_CONTAINED: Final = (Check.PROCESS, Check.TRIAL, Check.RUNTIME, Check.TRAINING)
"""The checks that neither an outage nor missing data can fail."""


@dataclass(frozen=True, slots=True)
class Outcome:
    """What is known about one service.

    Attributes:
        checks: The problem of each check that has run; empty if it passed. A check of a named task is called
            ``TASK/CHECK``.
        note: Something that the person at the machine should know, but that no check shows.
    """

    checks: dict[str, str] = field(default_factory=dict)
    note: str = ""

    def problem_of(self, *checks: Check) -> str:
        """Return the first problem of these checks, in any task; empty if there is none."""
        for name, problem in self.checks.items():
            task, _, check = name.rpartition("/")
            if problem and check in checks:
                return f"task {task}: {problem}" if task else problem
        return ""

    @property
    def failure(self) -> str:
        """Why `fleetfed join` fails. It accepts problems that can pass unattended, such as data that arrives later."""
        return self.problem_of(Check.CONNECTION, *SELF_CONTAINED)

    @property
    def warning(self) -> str:
        """What to tell the person at the machine, although it does not make `fleetfed join` fail."""
        return self.problem_of(Check.DATA) or self.note
