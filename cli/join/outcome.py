"""The checks that `fleetfed join` runs on a service, and what their results mean."""

from __future__ import annotations

from dataclasses import dataclass, field
from enum import StrEnum
from typing import Final

from fleetfed.shared.system.jobs import Job


class Check(StrEnum):
    """The name of a check. An upgrade compares two releases' results by these names, so they must never change."""

    PROCESS = "process"
    """The service runs, can read its state, and does not restart."""
    CONNECTION = Job.CONNECTION
    HEALTH = "health"
    """The status of a connected service shows no problem, as for `fleetfed join --check`."""
    SENSOR_BROKER = "sensor_broker"
    """A device can use its sensors' broker. An outage fails the old release too, so it does not block an upgrade.
    """
    NOTICE = "notice"
    """No sensor is silent, and no model is held back. Only `fleetfed join --check` runs this, as a warning."""
    HUB = "hub"
    """A broker gets its lists from the hub. This is a warning like `NOTICE`, because a site survives a hub outage."""
    PERSISTENCE = "persistence"
    """The state is neither in memory nor on an overlay. This is a warning like `NOTICE`."""
    TRIAL = "trial"
    """A device's trial neither crashes nor hangs. The trial runs the checks below for each task."""
    RUNTIME = "runtime"
    DATA = "data"
    TRAINING = Job.TRAINING
    MASKING = Job.MASKING
    PATCHING = Job.PATCHING
    SERVING = Job.SERVING
    SENSORS = Job.SENSORS
    RESULTS = Job.RESULTS


DRY_RUN_JOBS: Final = {
    Check.MASKING: "mask and sign an update",
    Check.PATCHING: "apply a patch",
    Check.SERVING: "serve a release",
    Check.SENSORS: "read sensors",
    Check.RESULTS: "publish results",
}
"""The jobs that a trial runs against a scripted fleet and scripted sensors, with their wording in messages."""
SELF_CONTAINED_CHECKS: Final = (Check.PROCESS, Check.TRIAL, Check.RUNTIME, Check.TRAINING, *DRY_RUN_JOBS)
"""Neither an outage nor missing data can make these checks fail."""


@dataclass(frozen=True, slots=True)
class Outcome:
    """What is known about one service.

    Attributes:
        checks: Maps each check that has run to its problem, or to "" if it passed. The key for a named task's check is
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
        """Why `fleetfed join` fails. Problems that can resolve themselves, such as late data, are accepted."""
        # `SERVING` may fail: a device should hold back a model that does not suit its data or personal layers.
        required = [check for check in SELF_CONTAINED_CHECKS if check is not Check.SERVING]
        return self.problem_of(Check.CONNECTION, *required)

    @property
    def failed_job(self) -> str:
        """The job that a failed trial could not do, and why."""
        if not self.problem_of(Check.TRIAL, Check.RUNTIME, Check.TRAINING):
            for check, job in DRY_RUN_JOBS.items():
                if problem := self.problem_of(check):
                    return f"cannot {job}: {problem}"
        return f"cannot train: {self.failure}"

    @property
    def warning(self) -> str:
        """What to tell the person at the machine, although it does not make `fleetfed join` fail."""
        causes = [self.problem_of(Check.SENSOR_BROKER), self.problem_of(Check.NOTICE)]
        if problem := self.problem_of(Check.SERVING):
            causes.append(f"its trial could not serve the latest model: {problem}")
        causes.append(self.problem_of(Check.DATA) or self.note)
        causes += [self.problem_of(Check.HUB), self.problem_of(Check.PERSISTENCE)]
        return "; ".join(filter(None, causes))
