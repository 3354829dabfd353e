"""Personal layers: applications get them where they are better, and the fleet's exact file stays."""

from __future__ import annotations

import hashlib
from pathlib import Path
from typing import Any

import numpy as np
import pytest
from fleetfed_testing.small_models import decision_for

from fleetfed.device import CurrentModel
from fleetfed.device.config import PersonalConfig, ReleaseConfig
from fleetfed.device.serving.directory import ReleasedVersion
from fleetfed.device.serving.release import Releases, ReleaseState
from fleetfed.device.storage.records import HeldModel
from fleetfed.device.training.personal import personal_tensors
from fleetfed.models import zoo
from fleetfed.shared.data.dataset import Dataset
from fleetfed.shared.model.tensors import read_tensors

CARD = zoo.load("digits").card
SEVENS = Dataset(np.random.default_rng(0).random((20, 8, 8, 1), dtype=np.float32), np.full(20, 7, dtype=np.int32))
PERSONAL = PersonalConfig()


class OneDevice:
    """A device that has seen nothing but sevens; each `offer` is a new start of its program."""

    def __init__(self, directory: Path, *, holdout: Dataset = SEVENS) -> None:
        self.directory, self.holdout = directory, holdout
        self.states: list[ReleaseState] = []

    def examples(self, card: Any) -> tuple[Dataset, Dataset]:
        return SEVENS, self.holdout

    def offer(self, version: int, personal: PersonalConfig | None = PERSONAL, *, busy: bool = False) -> ReleasedVersion:
        data, path = zoo.load("digits", version).data, self.directory / f"{version}.tflite"
        path.write_bytes(data)
        trainer: Any = self
        releases = Releases(ReleaseConfig(), self.directory / "release", trainer, self.states.append, personal=personal)
        model = HeldModel(version=version, sha256=hashlib.sha256(data).digest(), card=bytes(32))
        assert releases.release(model, CARD, path, lambda: busy, decision=decision_for(model)) is not busy
        current = releases.directory.current()
        assert current is not None
        assert (current.fleet_model.read_bytes(), current.fleet_sha256) == (data, model.sha256.hex())
        assert current.about["sha256"] == hashlib.sha256(current.model.read_bytes()).hexdigest()
        return current


def changed(released: ReleasedVersion) -> list[str]:
    own, fleet = read_tensors(released.model, CARD), read_tensors(released.fleet_model, CARD)
    return [name for name in own if not np.array_equal(own[name], fleet[name])]


def test_applications_get_the_tuned_last_layer_and_a_restart_does_not_tune_again(tmp_path: Path) -> None:
    device = OneDevice(tmp_path)
    released = device.offer(1)
    assert changed(released) == ["scores/kernel", "scores/bias"]
    assert set(CurrentModel(tmp_path / "release").predict(SEVENS.x).argmax(axis=1)) == {7}
    assert device.offer(1).directory == released.directory
    assert device.states[0] == device.states[1]
    assert device.states[0].personal.startswith("in use: balanced_accuracy 1 on 20 held-out examples")


@pytest.mark.parametrize(
    ("holdout", "personal", "why"),
    [
        (Dataset(SEVENS.x, SEVENS.y - 1), PERSONAL, "not better: "),
        (SEVENS.take(np.arange(0)), PERSONAL, "Increase data.holdout"),
        (SEVENS, PersonalConfig(tensors=("head/*",)), "scores/kernel, scores/bias"),
    ],
)
def test_global_model_is_released_when_personalization_is_not_usable(
    tmp_path: Path, holdout: Dataset, personal: Any, why: str
) -> None:
    device = OneDevice(tmp_path, holdout=holdout)
    assert not changed(device.offer(1, personal))
    assert why in device.states[0].personal


@pytest.mark.long
def test_active_round_delays_personalization_but_not_the_release(tmp_path: Path) -> None:
    device = OneDevice(tmp_path)
    first = device.offer(1).fleet_model.read_bytes()
    assert not changed(device.offer(2, busy=True))
    second = device.offer(2)
    assert changed(second)
    previous = second.previous()
    assert previous is not None
    assert previous.fleet_model.read_bytes() == first, "a rollback needs no download"


@pytest.mark.long
def test_changed_personalization_settings_apply_after_a_restart(tmp_path: Path) -> None:
    device = OneDevice(tmp_path)
    device.offer(1)
    assert changed(device.offer(1, PersonalConfig(tensors=("*/bias",)))) == ["conv1/bias", "conv2/bias", "scores/bias"]
    assert not changed(device.offer(1, None))


def test_personal_tensor_name_selects_all_parts_of_a_split_kernel() -> None:
    assert len(personal_tensors(zoo.load("fedkeeper_cnn").card, PersonalConfig(tensors=("hidden/kernel",)))) == 8
