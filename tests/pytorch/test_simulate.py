"""Covers `simulate` and `from_torch` with PyTorch modules."""

from __future__ import annotations

import copy
import runpy
from concurrent.futures import ProcessPoolExecutor
from multiprocessing import get_context
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import safetensors.torch
import torch
from fleetfed_testing.documents import ROOT
from torch import nn

import fleetfed
from fleetfed.shared.errors import ConfigError
from tests.pytorch.nets import cnn, digits, predict
from tests.shared.data.examples import write_image

pytestmark = pytest.mark.torch
X, Y = digits()
DEVICES = fleetfed.partition(X[:1400], Y[:1400], devices=5, alpha=1.0)
VALIDATION = X[1400:], Y[1400:]


@pytest.fixture(autouse=True)
def seed() -> None:
    torch.manual_seed(1)


def test_simulated_module_learns_and_is_returned_as_a_state_dict(tmp_path: Path) -> None:
    module = cnn()
    before, generator = copy.deepcopy(module.state_dict()), torch.get_rng_state()
    run = fleetfed.simulate(module, DEVICES, 10, validation=VALIDATION, metrics=["recall"], progress=False)
    torch.testing.assert_close(module.state_dict(), before, atol=0, rtol=0)
    assert torch.equal(torch.get_rng_state(), generator)
    module.load_state_dict(run.state_dict())
    scores = predict(module, VALIDATION[0])
    assert np.mean(scores.argmax(axis=1) == VALIDATION[1]) == pytest.approx(run.history[-1]["accuracy"])
    assert min(run.history[-1][name] for name in ("accuracy", "holdout_accuracy", "recall", "holdout_recall")) > 0.85
    np.testing.assert_allclose(run.predict(VALIDATION[0]), scores, atol=1e-4)
    assert run.best.evaluate(*VALIDATION)["accuracy"] == max(row["accuracy"] for row in run.history)
    cnn().load_state_dict(safetensors.torch.load_file(run.save(tmp_path / "cnn.safetensors")))


def test_baselines_of_a_module_learn_without_changing_it() -> None:
    module = cnn()
    before = copy.deepcopy(module.state_dict())
    rows = fleetfed.simulate(module, DEVICES, 3, progress=False).compare().rows
    scores = {name: row.metrics["accuracy"] for name, row in rows.items()}
    assert scores["float32 FedAvg"] == pytest.approx(scores["FleetFed"], abs=0.05)
    assert scores["central"] > scores["each device alone"] > scores["initial model"]
    torch.testing.assert_close(module.state_dict(), before, atol=0, rtol=0)


def test_a_module_learns_under_differential_privacy() -> None:
    module, devices = nn.Sequential(nn.Flatten(), nn.Linear(64, 10)), fleetfed.partition(X, Y, devices=20, by="iid")
    privacy = {"epsilon": 1000, "noise_multiplier": 0.2, "participations": 8}
    settings: dict[str, Any] = {"weight_cap": 1, "epochs": 3, "progress": False}
    last = fleetfed.simulate(module, devices, 8, validation=VALIDATION, privacy=privacy, **settings).history[-1]
    assert last["epsilon"] > 0
    assert last["accuracy"] > 0.7


def test_neither_workers_nor_a_checkpoint_change_the_result(tmp_path: Path) -> None:
    def train(rounds: int, **settings: Any) -> str:
        return fleetfed.simulate(module, DEVICES, rounds, progress=False, **settings).sha256

    module = cnn(0.5)
    train(1, checkpoint=tmp_path / "run")
    with ProcessPoolExecutor(1, get_context("spawn")) as pool:
        found = {
            train(2, workers=1),
            train(2, workers=4),
            train(2, executor=pool),
            train(2, checkpoint=tmp_path / "run"),
        }
    assert len(found) == 1


def test_sketches_shrink_updates_and_leave_frozen_layers_alone() -> None:
    module = nn.Sequential(
        nn.Flatten(),
        nn.Linear(64, 256).requires_grad_(False),
        nn.ReLU(),
        nn.Linear(256, 256),
        nn.ReLU(),
        nn.Linear(256, 10),
    )
    settings: dict[str, Any] = {"optimizer": "adam", "learning_rate": 0.003, "epochs": 2, "progress": False}
    run = fleetfed.simulate(module, DEVICES, 15, validation=VALIDATION, update_bytes=20_000, **settings)
    assert run.card.parameters == 256 * 257 + 2570
    assert run.history[-1]["bytes_up"] / len(DEVICES) < 22_000
    assert run.history[-1]["accuracy"] > 0.85
    assert torch.equal(run.state_dict()["1.weight"], module[1].weight)


class Words(nn.Module):  # type: ignore[misc]
    """Predicts the next token with an LSTM, tied weights and a scalar parameter."""

    def __init__(self) -> None:
        super().__init__()
        self.embedding, self.lstm, self.head = nn.Embedding(7, 8), nn.LSTM(8, 8, batch_first=True), nn.Linear(8, 7)
        self.head.weight, self.scale = self.embedding.weight, nn.Parameter(torch.tensor(1.0))

    def forward(self, tokens: Any) -> Any:
        return self.scale * self.head(self.lstm(self.embedding(tokens))[0])


class Pair(nn.Module):  # type: ignore[misc]
    def __init__(self) -> None:
        super().__init__()
        self.offsets, self.linear = nn.Embedding(7, 1), nn.Linear(4, 1)

    def forward(self, place: Any, readings: Any) -> Any:
        return (self.linear(readings) + self.offsets(place[:, 0])).squeeze()


class Uncertain(nn.Linear):  # type: ignore[misc]
    """Returns means and log variances."""

    def loss(self, outputs: Any, targets: Any) -> Any:
        return (outputs[:, :2] - targets).square() / (1 + outputs[:, 2:].exp()) + outputs[:, 2:].exp()


RNG = np.random.default_rng(0)
FOUR, TOKENS = RNG.normal(size=(400, 4)).astype(np.float32), RNG.integers(0, 7, (400, 5))
PIXELS = RNG.normal(size=(400, 3, 4, 5)).astype(np.float32)
CASES: dict[str, tuple[Any, Any, str]] = {
    "logit": (lambda: nn.Linear(4, 1), (FOUR, FOUR[:, 0] > 0), "classification"),
    "sigmoid": (
        lambda: nn.Sequential(nn.Linear(4, 1), nn.Sigmoid(), nn.Flatten(0)),
        (FOUR, FOUR[:, 0] > 0),
        "classification",
    ),
    "softmax": (
        lambda: nn.Sequential(nn.Linear(4, 4), nn.Softmax(1)),
        (FOUR, np.array(list("abcd"))[FOUR.argmax(1)]),
        "classification",
    ),
    "multi-label": (lambda: nn.Linear(4, 4), (FOUR, FOUR > 0), "multi_label"),
    "regression": (lambda: nn.Linear(4, 1), (FOUR, FOUR.sum(1)), "regression"),
    "autoencoder": (lambda: nn.Linear(4, 4), FOUR, "reconstruction"),
    "segmentation": (lambda: nn.Conv2d(3, 3, 1), (PIXELS, PIXELS.argmax(1)), "classification"),
    "next token": (Words, (TOKENS, (TOKENS + 1) % 7), "classification"),
    "two inputs": (Pair, ({"readings": FOUR, "place": TOKENS[:, 0]}, FOUR[:, 0] + TOKENS[:, 0] / 3), "regression"),
    "custom loss": (lambda: Uncertain(4, 4), (FOUR, FOUR[:, :2]), "custom"),
}


@pytest.mark.parametrize("case", CASES)
def test_task_is_inferred_from_the_module_and_its_data(case: str) -> None:
    make, data, task = CASES[case]
    settings: dict[str, Any] = {"optimizer": "adam", "learning_rate": 0.02, "progress": False}
    run = fleetfed.simulate(make(), [data] * 2, 20, validation=data, mode="plain", **settings)
    assert (run.card.task, run.card.output.probabilities) == (task, case in ("sigmoid", "softmax"))
    last = run.history[-1]
    assert last["accuracy"] > 0.9 if run.card.classes else last["loss"] < 0.1
    make().load_state_dict(run.state_dict())


def test_image_directories_use_the_channel_layout_of_the_example_input(tmp_path: Path) -> None:
    for index in range(200):
        write_image(tmp_path / f"d{index % 2}" / "abcdefghij"[Y[index]] / f"{index}.png", np.uint8(255 * X[index, 0]))
    with pytest.raises(ConfigError, match=r"shape \(2, 8, 8, 1\).*from_torch"):
        fleetfed.simulate(cnn(), tmp_path, 1, mode="plain")
    run = fleetfed.simulate(
        fleetfed.from_torch(cnn(), X[:2], Y[:2]), tmp_path, 8, epochs=3, mode="plain", progress=False
    )
    assert run.evaluate(*VALIDATION)["accuracy"] > 0.7


@pytest.mark.parametrize(
    ("module", "y", "message"),
    [
        (nn.Sequential(nn.Linear(4, 2), nn.Flatten(0)), FOUR[:, :2], "a row for each example"),
        (nn.Linear(4, 2).double(), FOUR[:, :2], "not float32"),
        (nn.ReLU(), FOUR, "no trainable parameters"),
        (nn.Linear(4, 2), FOUR[:, :3], r"Give the module a method loss"),
        (nn.Linear(4, 2), None, "no targets"),
    ],
)
def test_untrainable_module_raises_a_descriptive_error(module: Any, y: Any, message: str) -> None:
    with pytest.raises(ConfigError, match=message):
        fleetfed.from_torch(module, FOUR, y)


def test_buffer_that_is_not_aggregated_triggers_a_warning() -> None:
    with pytest.warns(UserWarning, match="training changes parametrizations.weight.0._u"):
        fleetfed.from_torch(nn.utils.parametrizations.spectral_norm(nn.Linear(64, 64)), X.reshape(-1, 64))


def test_the_guides_example_runs(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    blocks = [
        each.partition("```")[0] for each in (ROOT / "docs/how-to/pytorch.md").read_text().split("```python\n")[1:]
    ]
    monkeypatch.chdir(tmp_path)
    monkeypatch.syspath_prepend(tmp_path)
    Path("mynet.py").write_text(blocks[0])
    Path("train.py").write_text(blocks[1] + blocks[2])
    assert runpy.run_path("train.py")["run"].history[-1]["holdout_accuracy"] > 0.85
    assert Path("models/net.card").exists()
