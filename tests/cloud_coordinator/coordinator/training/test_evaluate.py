"""Covers the evaluation of a real model file."""

from __future__ import annotations

from pathlib import Path

import numpy as np
import pytest
from fleetfed_testing import pumps

from fleetfed.cloud_coordinator.coordinator.training.evaluate import Evaluator, validate
from fleetfed.models import zoo
from fleetfed.models.export.inference import inference_card, make_inference_file
from fleetfed.shared.data.config import DataConfig
from fleetfed.shared.errors import ConfigError
from fleetfed.shared.model.table import read_weights, write_weights

MODEL = zoo.load("digits")


def evaluator(tmp_path: Path, x: np.ndarray, y: np.ndarray) -> Evaluator:
    np.savez(tmp_path / "v.npz", x=x, y=y)
    return Evaluator(DataConfig(path=tmp_path / "v.npz"))


def test_every_version_is_evaluated_with_its_own_weights(tmp_path: Path) -> None:
    rng = np.random.default_rng(1)
    x = rng.random((40, *MODEL.card.input_shape), dtype=np.float32)
    y = np.arange(40) % MODEL.card.classes
    it = evaluator(tmp_path, x, y)
    first = it.evaluate(MODEL.data, MODEL.card)
    silent = bytearray(MODEL.data)
    write_weights(silent, MODEL.card.table, np.zeros_like(read_weights(MODEL.data, MODEL.card.table)))
    other = it.evaluate(bytes(silent), MODEL.card)
    # Without weights all classes are equally likely, and the first one is taken.
    assert other["loss"] == pytest.approx(np.log(MODEL.card.classes), rel=1e-5)
    assert other["accuracy"] == pytest.approx((y == 0).mean())
    assert it.evaluate(MODEL.data, MODEL.card) == first != other


@pytest.mark.long
def test_inference_only_export_has_the_accuracy_of_its_source(tmp_path: Path) -> None:
    x = np.random.default_rng(1).random((40, *MODEL.card.input_shape), dtype=np.float32)
    it = evaluator(tmp_path, x, np.arange(40) % MODEL.card.classes)
    small = make_inference_file(MODEL.data)
    assert it.evaluate(small, inference_card(small, MODEL.card)) == {
        "baseline_accuracy": 0.1,
        "accuracy": pytest.approx(it.evaluate(MODEL.data, MODEL.card)["accuracy"]),
    }


def test_fault_classifier_that_always_answers_normal_has_a_balanced_accuracy_of_one_half(tmp_path: Path) -> None:
    silent = pumps.scaled(pumps.model("classifier"), 0)
    log = pumps.write_log(tmp_path / "log.csv", pumps.rows(600), ["normal"] * 570 + ["worn"] * 30)
    scores = validate(Evaluator(DataConfig(path=log)), silent.data, silent.card).values
    assert scores["balanced_accuracy"] == 0.5 < scores["accuracy"]


def test_data_that_does_not_fit_the_model_is_rejected(tmp_path: Path) -> None:
    it = evaluator(tmp_path, np.zeros((3, 7), dtype=np.float32), np.zeros(3, dtype=np.int64))
    with pytest.raises(ConfigError, match="validation data"):
        it.evaluate(MODEL.data, MODEL.card)
