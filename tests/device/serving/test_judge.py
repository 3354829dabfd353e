"""Which release may judge a device's data. The models, their comparisons and the state directory are real."""

from __future__ import annotations

import shutil
from dataclasses import replace
from pathlib import Path

import numpy as np
import pytest
from fleetfed_testing.linear_models import class_examples, classifier

from fleetfed.device.serving.judge import Judge
from tests.device.serving.test_release import ReleaseHarness

FIRST, SECOND, THIRD = (classifier(sharpness=sharpness).data for sharpness in (2, 3, 4))
CRAFTED, NEAR_COPY = (classifier((1, 0, 3, 2, 4), sharpness=sharpness).data for sharpness in (2, 3))
CARD = classifier().card


class Device:
    def __init__(self, directory: Path) -> None:
        self.directory = directory
        self.problem = ""
        self.write_data()
        self.restart()

    def write_data(self, per_class: int = 40) -> None:
        x, y = class_examples((per_class,) * 5)
        np.savez(self.directory / "data.npz", x=x, y=y)

    def restart(self) -> None:
        self.harness = ReleaseHarness(self.directory, options={"data_problem": lambda: self.problem})

    def announce(self, version: int, file: bytes, *, signer: bytes = b"key", card=CARD, **decided):
        """Tell the device of a release. Return the work that gives it to applications."""
        work = self.harness.install(version, file, card, **{"may_judge": True} | decided)
        self.harness.releases.judge.follow(work.keywords["decision"], signer)
        return lambda: work(lambda: False, signer=signer)

    def release(self, version: int, file: bytes, **options) -> None:
        assert self.announce(version, file, **options)()

    @property
    def judge(self) -> bytes | None:
        """The judge's file, which must be the same after a restart."""
        file = self.harness.releases.judge.file_for(CARD)
        assert Judge(self.directory).file_for(CARD) == file
        return file and file.path.read_bytes()


@pytest.fixture
def device(tmp_path: Path) -> Device:
    return Device(tmp_path)


def test_first_release_judges_until_another_passes_a_comparison(device: Device) -> None:
    assert device.judge is None
    device.release(1, FIRST)
    assert device.judge == FIRST
    device.release(2, CRAFTED)
    assert (device.harness.about["version"], device.judge) == (1, FIRST)
    device.release(3, SECOND)
    assert device.judge == SECOND
    assert len(list((device.directory / "judge").iterdir())) == 2


@pytest.mark.long_cases
@pytest.mark.parametrize("per_class", [0, 4])
def test_release_that_meets_too_few_examples_does_not_replace_the_judge(device: Device, per_class: int) -> None:
    device.write_data(per_class)
    for version, file in enumerate((FIRST, CRAFTED, NEAR_COPY, SECOND), start=1):
        device.release(version, file)
    assert (device.harness.about["version"], device.judge) == (4, FIRST)
    device.write_data()
    device.release(5, THIRD)
    assert device.judge == THIRD


def test_only_a_release_that_fits_the_labels_replaces_a_judge_that_rejects_them(device: Device) -> None:
    device.release(1, CRAFTED)
    device.problem = "data_wrong_labels"
    device.release(2, classifier((1, 0, 2, 3, 4)).data)
    assert (device.harness.about["version"], device.judge) == (2, CRAFTED)
    device.release(3, FIRST)
    assert device.judge == FIRST


def test_withdrawn_release_stops_judging_before_its_replacement_arrives(device: Device) -> None:
    device.release(1, FIRST)
    device.release(5, SECOND)
    roll_back = device.announce(1, FIRST)
    assert (device.harness.about["version"], device.judge) == (5, None)
    roll_back()
    assert device.judge == FIRST


def test_release_that_is_withdrawn_during_its_check_never_judges(device: Device) -> None:
    device.release(1, FIRST)
    check = device.announce(5, SECOND)
    device.announce(1, FIRST)
    check()
    assert (device.harness.about["version"], device.judge) == (5, None)


@pytest.mark.long_cases
@pytest.mark.parametrize(
    "forced",
    [{"version": 3}, {"version": 6, "rollback": 6}, {"version": 6, "signer": b"new key"}],
    ids=["release rollback", "model rollback", "new key"],
)
def test_forced_file_never_judges_and_neither_does_its_near_copy(device: Device, forced) -> None:
    device.release(5, FIRST)
    device.release(file=CRAFTED, **forced)
    assert (device.harness.about["version"], device.judge) == (forced["version"], None)
    device.restart()
    device.release(**forced | {"version": 7, "file": NEAR_COPY})
    assert (device.harness.about["version"], device.judge) == (7, None)
    device.release(**forced | {"version": 8, "file": SECOND})
    assert device.judge == SECOND


def test_rollback_cannot_bring_back_a_withdrawn_judge(device: Device) -> None:
    device.release(1, FIRST)
    device.release(5, SECOND)
    device.release(1, FIRST)
    device.release(6, SECOND, rollback=6)
    assert (device.harness.about["version"], device.judge) == (6, None)


def test_judge_of_one_model_does_not_judge_another(device: Device) -> None:
    device.release(1, FIRST)
    assert device.harness.releases.judge.file_for(classifier(name="other").card) is None


@pytest.mark.parametrize("releases", [1, 2])
def test_state_without_a_record_trusts_only_a_first_release(device: Device, releases: int) -> None:
    for version, file in enumerate((FIRST, SECOND)[:releases], start=1):
        device.release(version, file)
    shutil.rmtree(device.directory / "judge")
    device.restart()
    device.announce(releases, file)
    assert device.judge == (FIRST if releases == 1 else None)
    device.release(3, THIRD)
    assert device.judge == THIRD


@pytest.mark.parametrize("is_record", [True, False], ids=["record", "model"])
def test_corrupt_judge_is_dropped_and_a_later_release_replaces_it(device: Device, is_record: bool) -> None:
    device.release(1, FIRST)
    device.release(2, SECOND)
    (path,) = (path for path in (device.directory / "judge").iterdir() if (path.name == "record") == is_record)
    path.unlink()
    path.write_bytes(b"rubbish")
    device.restart()
    assert device.judge is None
    device.release(3, THIRD)
    assert device.judge == THIRD


def test_file_is_no_first_release_because_the_served_one_was_lost(device: Device) -> None:
    device.release(1, FIRST)
    device.release(2, SECOND)
    served = device.harness.releases.directory.current()
    served.card.unlink()
    served.card.write_bytes(b"rubbish")
    device.restart()
    assert device.harness.releases.directory.current() is None
    device.release(6, CRAFTED, rollback=6)
    assert (device.harness.about["version"], device.judge) == (6, None)
    device.release(7, THIRD)
    assert device.judge == THIRD


def test_judge_that_cannot_be_stored_does_not_hold_back_the_release(device: Device) -> None:
    (device.directory / "judge").touch()
    device.release(1, FIRST)
    assert (device.harness.about["version"], device.judge) == (1, None)


def test_release_that_has_not_shown_that_it_fits_neither_judges_nor_replaces_a_judge(device: Device) -> None:
    device.release(1, FIRST, may_judge=False)
    assert device.judge is None
    device.release(2, SECOND)
    assert device.judge == SECOND
    device.release(3, THIRD, may_judge=False)
    assert (device.harness.about["version"], device.judge) == (3, SECOND)


def test_release_that_may_not_judge_is_still_the_bar_for_a_forced_files_near_copy(device: Device) -> None:
    device.release(5, FIRST, may_judge=False)
    device.release(6, CRAFTED, rollback=6)
    device.release(7, NEAR_COPY, rollback=6)
    assert (device.harness.about["version"], device.judge) == (7, None)


@pytest.mark.parametrize("arrived_trained", [False, True])
def test_judge_that_an_older_version_has_stored_stays_only_if_it_arrived_trained(device, arrived_trained) -> None:
    card = replace(CARD, arrived_trained=arrived_trained)
    device.release(1, FIRST, card=card, may_judge=False)
    assert b"may_judge" not in (device.directory / "judge/record").read_bytes()
    device.restart()
    assert bool(device.harness.releases.judge.file_for(card)) == arrived_trained
    device.announce(1, FIRST, card=card)
    assert Judge(device.directory).file_for(card).path.read_bytes() == FIRST


def test_confirmation_of_the_labels_may_precede_the_judge_and_survives_a_restart(device: Device) -> None:
    device.harness.releases.judge.allow_low_score(True)
    device.release(1, FIRST)
    device.restart()
    assert not device.harness.releases.judge.file_for(CARD).checks_labels
    device.harness.releases.judge.allow_low_score(False)
    assert Judge(device.directory).file_for(CARD).checks_labels
