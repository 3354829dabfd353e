"""Every kind of source shows its changes, and can be trained on in a simulation and by the commands."""

from __future__ import annotations

import json
import subprocess
import sys
from pathlib import Path
from typing import Any

import numpy as np
import pandas
import pytest
from fleetfed_testing.waiting import PATIENCE

import fleetfed
from fleetfed.device import CurrentModel, Examples
from fleetfed.sdk.data import datasets
from fleetfed.shared.data import sources
from fleetfed.shared.data.config import DataConfig
from fleetfed.shared.data.splitting.fingerprints import count_new
from tests.shared.data.examples import write_image

KINDS = ("images", "store", ".parquet", ".jsonl")
NAMES = "abcdefghij"
PARTS = {"hall": range(150), "kitchen": range(150, 300)}
# The order of the examples differs, so the model stays as it is and only its scores are compared.
SETTINGS: dict[str, Any] = {"mode": "plain", "progress": False, "learning_rate": 1e-9, "holdout": 0}


@pytest.fixture(scope="module")
def digits() -> tuple[Any, Any]:
    whole = datasets.digits()
    return (255 * whole.x[:300]).astype(np.uint8), whole.y[:300]


def write(kind: str, path: Path, x: Any, y: Any, rows: range) -> Path:
    """Write these rows; a directory keeps those that it has."""
    path.parent.mkdir(parents=True, exist_ok=True)
    if kind == "images":
        for row in rows:
            if not (file := path / NAMES[y[row]] / f"{row}.png").exists():
                write_image(file, x[row, ..., 0])
    elif kind == "store":
        (examples := Examples(path)).extend(x[rows][len(examples) :], y[rows][len(examples) :])
    else:
        scaled = x[rows].astype(np.float32) * np.float32(1 / 255)
        frame, path = pandas.DataFrame({"x": scaled.tolist(), "label": y[rows]}), path.with_suffix(kind)
        frame.to_parquet(path) if kind == ".parquet" else frame.to_json(path, orient="records", lines=True)
    return path


@pytest.mark.parametrize("kind", KINDS)
def test_added_examples_change_the_stamp_and_are_counted_as_new(tmp_path: Path, digits: Any, kind: str) -> None:
    x, y = digits
    path = write(kind, tmp_path / "data", x, y, range(20))
    config = DataConfig(path=path)
    stamp, known = sources.stamp(config), sources.read_fingerprints(config, path)
    assert sources.stamp(config) == stamp
    write(kind, tmp_path / "data", x, y, range(27))
    assert sources.stamp(config) != stamp
    assert count_new(sources.read_fingerprints(config, path), known) == 7


@pytest.fixture(scope="module")
def loss_from_arrays(digits: Any) -> float:
    x, y = digits
    run = fleetfed.simulate("digits", {name: (x[rows], y[rows]) for name, rows in PARTS.items()}, 1, **SETTINGS)
    return float(run.history[0]["training_loss"])


@pytest.mark.parametrize("kind", KINDS)
@pytest.mark.long
def test_simulation_from_files_matches_simulation_from_arrays(
    tmp_path: Path, digits: Any, loss_from_arrays: float, kind: str
) -> None:
    x, y = digits
    for name, rows in PARTS.items():
        write(kind, tmp_path / name, x, y, rows)
    run = fleetfed.simulate("digits", tmp_path, 1, validation=(x, y), **SETTINGS)
    assert run.history[0]["training_loss"] == pytest.approx(loss_from_arrays, abs=0.001)
    assert run.history[0]["examples"] == 300
    assert run.card.class_names == (tuple(NAMES) if kind == "images" else ())


@pytest.mark.slow
def test_quickstart_partitions_a_directory_of_classes(tmp_path: Path, digits: Any) -> None:
    x, y = digits
    write("images", tmp_path / "photos", x, y, range(300))
    arguments = ["quickstart", "digits", "photos", "--devices", "3", "--partition", "iid", "--rounds", "8", "--json"]
    command = [sys.executable, "-m", "fleetfed.cli", *arguments]
    done = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, timeout=4 * PATIENCE, check=False)
    assert done.returncode == 0, done.stderr
    assert json.loads(done.stdout)["data"] == "photos"
    found = CurrentModel(tmp_path / "fleet/d-01/state/release").classify(x / 255)
    assert np.mean([name == NAMES[label] for name, label in zip(found, y, strict=True)]) > 0.6
