"""Covers every task with a tiny model in a whole fleet: it learns, and is measured by fitting metrics."""

from __future__ import annotations

import json
import subprocess
import sys
from pathlib import Path
from typing import Any

import numpy as np
import pytest
from fleetfed_testing.learning import Examples, learn
from fleetfed_testing.waiting import PATIENCE

from fleetfed.cloud_coordinator.coordinator.settings.rounds import RoundConfig, TrainingConfig
from fleetfed.cloud_coordinator.coordinator.training.operator_versions import SourceModel
from fleetfed.shared.data.config import DataConfig
from fleetfed.shared.data.dataset import load
from fleetfed.shared.model.card import ModelCard
from fleetfed.shared.model.runtime.interpreter import Model
from fleetfed.shared.wire import compression
from fleetfed.shared.wire.messages import Optimizer
from fleetfed.shared.wire.metric import Metric, Score

pytest.importorskip("ai_edge_litert", reason="devices train in LiteRT")
VECTORS = Path(__file__).parents[1] / "vectors"


def model(name: str) -> SourceModel:
    """See `make_task_models`."""
    encoded = (VECTORS / f"task_{name}.card").read_bytes()
    card = ModelCard.decode(encoded)
    file = compression.decompress((VECTORS / f"task_{name}.tflite.zst").read_bytes(), size=card.file_bytes)
    return SourceModel(file=file, card=card, encoded_card=encoded)


def data(name: str, path: Path) -> Path:
    """Examples of which the model can learn something, as a device has them."""
    rng = np.random.default_rng(3)
    x, place = rng.normal(size=(600, 3)).astype(np.float32), rng.integers(0, 4, 600)
    four = rng.normal(size=(600, 4)).astype(np.float32)
    arrays: dict[str, Any] = {
        "number": {"x": x, "place": place, "y": 2 * x[:, 0] - x[:, 1] + np.abs(x[:, 2]) + place},
        "autoencoder": {"x": rng.normal(size=(600, 2)) @ rng.normal(size=(2, 6))},
        "binary": {"x": x, "y": x.sum(axis=1) > 0},
        "labels": {"x": four, "y": np.stack([four[:, 0] > 0, four[:, 1] > four[:, 2], four[:, 3] > 0.5], axis=1)},
    }
    np.savez(path, **arrays[name])
    return path


@pytest.mark.parametrize(
    ("name", "metric", "target"),
    [
        ("number", Metric.ERROR, 0.6),
        ("autoencoder", Metric.ERROR, 0.6),
        ("binary", Metric.ACCURACY, 0.95),
        ("labels", Metric.ACCURACY, 0.9),
    ],
)
@pytest.mark.long
def test_a_fleet_learns_each_task(name: str, metric: Metric, target: float, tmp_path: Path) -> None:
    source = model(name)
    x, y = load(DataConfig(path=data(name, tmp_path / "all.npz")), source.card).batch(np.arange(600))
    fleet = [Examples(x[part : part + 180], y[part : part + 180], x[540:], y[540:]) for part in (0, 180, 360)]
    training = TrainingConfig(epochs=3, optimizer=Optimizer.ADAM, learning_rate=0.01)
    versions = learn(source, fleet, tmp_path, settings=RoundConfig(training=training), rounds=8)
    assert source.card.metric is metric
    assert Score(metric, versions[-1].mean).reaches(target), versions
    with Model(source.file, source.card) as untrained:
        before = untrained.evaluate(x[540:], y[540:])
    assert not Score(metric, before.score_sum / before.examples).reaches(target)


@pytest.mark.slow
@pytest.mark.smoke
def test_regression_run_stops_when_it_reaches_the_target_error(tmp_path: Path) -> None:
    """The whole way, with real processes: two inputs, a plan, masked sums, evaluation, tables."""
    source = model("number")
    (tmp_path / "number.tflite").write_bytes(source.file)
    (tmp_path / "number.card").write_bytes(source.encoded_card)
    wanted = ("--devices", "2", "--gateways", "1", "--rounds", "20", "--target", "1.0", "--epochs", "1", "--lr", "0.01")
    files = ("--model", tmp_path / "number.tflite", "--data", data("number", tmp_path / "all.npz"))
    command = (sys.executable, "-P", "-m", "fleetfed.cli", "demo", "--dir", tmp_path / "run")
    done = subprocess.run(
        (*command, *files, *wanted), capture_output=True, text=True, timeout=4 * PATIENCE, check=False
    )
    assert done.returncode == 0, done.stderr
    report = json.loads((tmp_path / "run" / "report.json").read_text())
    errors = report["error_by_round"]
    assert errors[-1] <= 1.0 < min(errors[:-1])
    assert f"with error {errors[-1]:.4g} (baseline {report['baseline_error']:.4g})" in done.stdout
    assert "accuracy" not in done.stdout.lower()
