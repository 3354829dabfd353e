"""Covers the optimizer in `optimizer.py`, and what is kept of it between rounds."""

from __future__ import annotations

import os
from dataclasses import replace
from pathlib import Path
from typing import Any

import numpy as np
import pytest

from fleetfed.device.training.optimizer import OptimizerState, build_optimizer
from fleetfed.models import zoo
from fleetfed.shared.model.optimizers import Adam, Optimizer, RmsProp, Sgd
from fleetfed.shared.model.runtime.interpreter import Model
from fleetfed.shared.system.files import Disk
from fleetfed.shared.wire.messages import Optimizer as Name
from fleetfed.shared.wire.messages import Training

MODEL = zoo.load("digits", seed=1)
RULES: list[Optimizer] = [Sgd(lr=0.05, momentum=0.9), Adam(lr=0.003), RmsProp()]


def train(model: Model, rule: Optimizer, steps: int, *, seed: int = 1) -> None:
    rng = np.random.default_rng(seed)
    for _ in range(steps):
        x = rng.random((MODEL.card.batch, *MODEL.card.input_shape), dtype=np.float32)
        model.train_epoch(x, rng.integers(0, 10, len(x)), optimizer=rule, order=np.arange(len(x)))


def fresh() -> Model:
    return Model(MODEL.data, MODEL.card)


def kept(path: Path, rule: Optimizer, *, since: int = 3) -> OptimizerState:
    model, state = fresh(), OptimizerState(path / "optimizer.bin")
    train(model, rule, 5)
    state.store(model, rule, since=since, round_=1)
    return state


@pytest.mark.parametrize(
    ("name", "rule"),
    [
        (Name.SGD, Sgd(lr=0.01, momentum=0.8, nesterov=True, clip_norm=2.0, noise=5)),
        (Name.ADAM, Adam(lr=0.01, beta1=0.7, clip_norm=2.0, noise=5)),
        (Name.ADAMW, Adam(lr=0.01, beta1=0.7, clip_norm=2.0, weight_decay=0.004, noise=5)),
        (Name.NADAM, Adam(lr=0.01, beta1=0.7, clip_norm=2.0, nesterov=True, noise=5)),
        (Name.RMSPROP, RmsProp(lr=0.01, rho=0.999, clip_norm=2.0, noise=5)),
    ],
)
def test_plan_training_settings_map_to_the_optimizer_rule(name: Name, rule: Optimizer) -> None:
    training = Training(
        optimizer=name, learning_rate=0.01, momentum=0.8, beta1=0.7, nesterov=name is Name.SGD, clip_norm=2.0
    )
    assert build_optimizer(training, noise=5) == rule
    assert build_optimizer(
        replace(training, weight_decay=0.1, live_statistics=False, proximal=0.5), noise=5
    ) == replace(rule, weight_decay=0.1, live_statistics=False, proximal=0.5)


@pytest.mark.long_cases
@pytest.mark.parametrize("rule", RULES)
def test_restored_optimizer_state_matches_uninterrupted_training(tmp_path: Path, rule: Optimizer) -> None:
    through, first, second, anew = fresh(), fresh(), fresh(), fresh()
    train(through, rule, 5)
    train(first, rule, 5)
    state = OptimizerState(tmp_path / "optimizer.bin")
    state.store(first, rule, since=3, round_=1)
    for later in (second, anew):
        later.set_weights(first.get_weights())
    assert state.restore(second, rule, since=3, counted=[1])
    for each in (through, second, anew):
        train(each, rule, 3, seed=2)
    np.testing.assert_allclose(second.get_weights(), through.get_weights(), atol=1e-6)
    assert np.abs(anew.get_weights() - through.get_weights()).max() > 1e-4


def test_optimizer_state_is_ignored_after_rollback_or_model_or_optimizer_change(tmp_path: Path) -> None:
    state, model = kept(tmp_path, RULES[0]), fresh()
    assert not state.restore(model, RULES[0], since=4, counted=[1])
    assert not state.restore(model, RULES[1], since=3, counted=[1])
    other = zoo.load("wrist")
    assert not state.restore(Model(other.data, other.card), RULES[0], since=3, counted=[1])
    assert model.steps == 0
    assert state.restore(model, replace(RULES[0], lr=0.01), since=3, counted=[1])
    assert model.steps == 5


def test_adam_does_not_restore_the_state_of_rmsprop_although_they_share_a_signature(tmp_path: Path) -> None:
    assert not kept(tmp_path, RmsProp()).restore(fresh(), Adam(), since=3, counted=[1])


@pytest.mark.parametrize("damage", [lambda raw: raw[:3], lambda raw: raw[:-1], lambda raw: raw[:-9] + b"x" + raw[-8:]])
def test_corrupt_optimizer_state_is_logged_and_ignored(
    tmp_path: Path, damage: Any, caplog: pytest.LogCaptureFixture
) -> None:
    state, model = kept(tmp_path, RULES[0]), fresh()
    path = tmp_path / "optimizer.bin"
    path.write_bytes(damage(path.read_bytes()))
    assert not state.restore(model, RULES[0], since=3, counted=[1])
    assert "starts without it" in caplog.text


def test_full_disk_keeps_the_previous_optimizer_state_and_no_partial_file(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    class Full(Disk):
        def write(self, path: Path, *parts: bytes | bytearray | memoryview, mode: int = 0o600) -> None:
            path.write_bytes(b"half")
            raise OSError(28, os.strerror(28))

    kept(tmp_path, RULES[0])
    before = (tmp_path / "optimizer.bin").read_bytes()
    OptimizerState(tmp_path / "optimizer.bin", disk=Full()).store(fresh(), RULES[0], since=3, round_=1)
    assert [path.name for path in tmp_path.iterdir()] == ["optimizer.bin"]
    assert (tmp_path / "optimizer.bin").read_bytes() == before
    assert "cannot be written" in caplog.text


def test_diverged_optimizer_state_is_not_stored(tmp_path: Path) -> None:
    state, model = kept(tmp_path, RULES[0]), fresh()
    train(model, Sgd(lr=1e30, momentum=0.9), 4)
    state.store(model, RULES[0], since=3, round_=1)
    assert not list(tmp_path.iterdir())
