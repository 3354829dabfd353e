"""Running every signature of a model file on random inputs."""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path

import numpy as np
import pytest

from fleetfed.models import zoo
from fleetfed.shared.errors import ConfigError
from fleetfed.shared.model.card import Input
from fleetfed.shared.model.probe import probe, random_examples
from fleetfed.shared.model.runtime.interpreter import Model
from fleetfed.shared.system import progress

MODEL = zoo.load("digits", seed=1)


@pytest.fixture
def file(tmp_path: Path) -> Path:
    (tmp_path / "model.tflite").write_bytes(MODEL.data)
    return tmp_path / "model.tflite"


def test_probe_of_valid_model_reports_progress_and_leaves_the_file_unchanged(file: Path) -> None:
    before = progress.steps()
    probe(file, MODEL.card)
    assert progress.steps() > before
    assert file.read_bytes() == MODEL.data


def test_probe_error_names_the_failing_signature(file: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    def fail(*_: object) -> None:
        raise RuntimeError("node 7 failed")

    monkeypatch.setattr(Model, "evaluate", fail)
    with pytest.raises(ConfigError, match="cannot run evaluate: node 7 failed"):
        probe(file, MODEL.card)


def test_random_examples_are_within_the_range_of_each_input() -> None:
    inputs = (
        Input(name="force", shape=(3,), range=(-9, -5)),
        Input(name="word", shape=(1,), dtype="int32", range=(2, 9)),
    )
    x = random_examples(replace(MODEL.card, inputs=inputs), 50)
    assert x.dtype == np.dtype([("force", "f4", (3,)), ("word", "i4", (1,))])
    assert -9 <= x["force"].min() < x["force"].max() <= -5
    assert 2 <= x["word"].min() < x["word"].max() <= 9
