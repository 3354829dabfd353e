"""An upgrade fails only if the new release fails a check that the old one passes. `tests/ansible` runs real ones."""

from __future__ import annotations

from pathlib import Path

import pytest

from fleetfed.cli.join.outcome import Outcome
from fleetfed.cli.join.upgrade import Outcomes, run_join, upgrade
from fleetfed.shared.control.errors import CommandFailedError
from fleetfed.shared.system.jobs import Job

GOOD = {"process": "", "connection": "", "health": "", "trial": "", "runtime": "", "data": "", "training": ""}
OFFLINE = GOOD | {"connection": "no route"}
NO_DATA = {name: "" for name in GOOD if name != "training"} | {"data": "no file"}
NO_TRAINING = GOOD | {"training": "KeyError"}
HEARS = GOOD | {"sensor_broker": ""}
DEAF = GOOD | {"sensor_broker": "refused"}
EXITS = {"process": "it exited"}
Checks = dict[str, str]


class Host:
    """Each release gives its results in turn, and repeats the last."""

    def __init__(self, old: list[Checks], new: list[Checks]) -> None:
        self._results = {"old": list(old), "new": list(new)}
        self.started: list[str] = []
        self.waited_for_old: list[bool] = []

    def start(self, release: str) -> Outcomes:
        self.started.append(release)
        results = self._results[release]
        return {"device": Outcome(results.pop(0) if len(results) > 1 else results[0])}

    def start_old(self, wait: bool) -> Outcomes:
        self.waited_for_old.append(wait)
        return self.start("old")

    def upgrade(self, trial: Checks | None = None) -> None:
        upgrade(lambda: {"device": Outcome(trial or {})}, lambda: self.start("new"), self.start_old)


@pytest.mark.parametrize(
    ("old", "new"),
    [
        pytest.param([GOOD, NO_DATA], [NO_DATA], id="data disappears"),
        pytest.param([OFFLINE], [OFFLINE], id="outage throughout"),
        pytest.param([GOOD, OFFLINE], [OFFLINE], id="outage begins"),
        pytest.param([OFFLINE, GOOD], [OFFLINE, GOOD], id="outage ends"),
        pytest.param([HEARS, DEAF], [DEAF], id="sensor broker is lost"),
        pytest.param([NO_TRAINING], [NO_TRAINING], id="neither trains"),
        pytest.param([{}], [NO_DATA], id="old release reports nothing"),
    ],
)
def test_a_release_that_is_no_worse_stays(old: list[Checks], new: list[Checks]) -> None:
    host = Host(old, new)
    host.upgrade()
    assert host.started[-1] == "new"


@pytest.mark.parametrize("checks", [GOOD, NO_DATA])
def test_an_ordinary_upgrade_switches_once(checks: Checks) -> None:
    host = Host([checks], [checks])
    host.upgrade()
    assert host.started == ["old", "new"]


@pytest.mark.parametrize(
    ("old", "new", "says"),
    [
        pytest.param([GOOD], [NO_TRAINING], "training: KeyError", id="cannot train"),
        pytest.param([GOOD], [NO_DATA | {"data": ""}], "training: the data is usable", id="cannot read the model"),
        pytest.param([{}], [EXITS], "process", id="crashes, and the old release reports nothing"),
        pytest.param([GOOD], [NO_DATA], "data: no file", id="cannot read the data"),
        pytest.param([OFFLINE], [OFFLINE | {"training": "KeyError"}], "training", id="cannot train in an outage"),
        pytest.param([NO_DATA], [{"runtime": "GLIBC"}], "runtime: GLIBC", id="no runtime and no data"),
        pytest.param([OFFLINE, GOOD], [OFFLINE], "connection", id="cannot connect after an outage"),
        pytest.param([HEARS], [DEAF], "sensor_broker", id="cannot use a sensor broker that works"),
        pytest.param([GOOD, EXITS], [EXITS], "process", id="breaks the old release too"),
        pytest.param([{"b/training": ""}], [{"b/training": "KeyError"}], "b/training", id="one task cannot train"),
        pytest.param([{"b/training": ""}], [{"b/data": ""}], "b/training", id="one task cannot read its model"),
        pytest.param([GOOD], [EXITS, GOOD], "process", id="crashes only at its first start"),
    ],
)
def test_a_release_that_is_worse_is_rolled_back(old: list[Checks], new: list[Checks], says: str) -> None:
    host = Host(old, new)
    with pytest.raises(CommandFailedError, match=f"device {says}"):
        host.upgrade()
    assert host.started[-1] == "old"


@pytest.mark.parametrize(
    "trial", [NO_TRAINING, EXITS, {"runtime": "GLIBC"}, {"trial": "killed"}, {"b/runtime": "GLIBC"}]
)
def test_a_release_that_fails_its_trial_is_never_started(trial: Checks) -> None:
    host = Host([GOOD | {"b/runtime": ""}], [GOOD])
    (problem,) = filter(None, trial.values())
    with pytest.raises(CommandFailedError, match=f"not switched.*{problem}"):
        host.upgrade(trial)
    assert host.started == ["old"]


@pytest.mark.parametrize("job", sorted(set(Job) - {Job.BOOT, Job.CONNECTION}))
def test_a_release_that_fails_any_job_in_its_trial_is_never_started(job: Job) -> None:
    host = Host([{f"b/{job}": ""}], [GOOD])
    with pytest.raises(CommandFailedError, match=f"not switched.*b/{job}: KeyError"):
        host.upgrade({f"b/{job}": "KeyError"})
    assert host.started == ["old"]


@pytest.mark.parametrize(
    ("old", "trial", "problem"),
    [
        pytest.param({"b/masking": ""}, {"b/runtime": ""}, "this release did not try it", id="skips the job"),
        pytest.param({"trial": "timeout"}, {"b/masking": "all zeros"}, "all zeros", id="old release has no result"),
    ],
)
def test_a_release_that_does_not_prove_a_job_is_never_started(old: Checks, trial: Checks, problem: str) -> None:
    with pytest.raises(CommandFailedError, match=f"not switched.*b/masking: {problem}"):
        Host([old], [GOOD]).upgrade(trial)


def test_a_model_that_neither_release_can_serve_is_only_a_warning() -> None:
    held_back = GOOD | {"serving": "not tuned"}
    Host([held_back], [held_back]).upgrade(held_back)
    assert not Outcome(held_back).failure
    assert "not tuned" in Outcome(held_back).warning


def test_a_trial_that_the_old_release_fails_too_stops_no_upgrade() -> None:
    host = Host([NO_TRAINING], [NO_TRAINING])
    host.upgrade(NO_TRAINING)
    assert host.started == ["old", "new"]


def test_a_release_whose_join_raises_is_rolled_back() -> None:
    host = Host([GOOD], [])
    with pytest.raises(IndexError):
        host.upgrade()
    assert host.started == ["old", "new", "old"]
    assert host.waited_for_old == [False, False]


def test_the_old_release_gets_the_full_wait_only_when_it_is_compared_with_a_failing_one() -> None:
    host = Host([GOOD], [OFFLINE])
    with pytest.raises(CommandFailedError, match="rolled back"):
        host.upgrade()
    assert host.waited_for_old == [False, True, False]


def test_a_training_that_the_old_release_fails_need_not_be_tried_by_the_new_one() -> None:
    host = Host([NO_TRAINING, GOOD], [{"data": "", "connection": "no route"}, {"data": ""}])
    host.upgrade()
    assert host.started[-1] == "new"


def test_an_old_release_that_crashes_passes_no_check(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    program = tmp_path / "fleetfed"
    program.write_text("#!/bin/sh\necho No module named fleetfed >&2; exit 1\n")
    program.chmod(0o755)
    assert run_join(program, []) == {}
    assert "No module named fleetfed" in capsys.readouterr().err
