"""The metrics that a Keras model was compiled with are reported, or named."""

from __future__ import annotations

from functools import partial
from pathlib import Path
from typing import Any

import numpy as np
import pytest

import fleetfed
from fleetfed.models.builder.metrics import read_metrics
from fleetfed.shared.model.card import Output, Task

pytestmark = pytest.mark.tensorflow

BINARY = Output(shape=(1,), classes=2)
SOFTMAX = Output(shape=(3,), classes=3)
NUMBERS = Output(shape=(3,), task=Task.REGRESSION)


def compiled(**arguments: Any) -> Any:
    import keras

    keras.utils.set_random_seed(1)
    model = keras.Sequential([keras.Input((4,)), keras.layers.Dense(1, "sigmoid")], name="falls")
    model.compile(keras.optimizers.Adam(0.02), keras.losses.BinaryFocalCrossentropy(), **arguments)
    return model


def mine(y: Any, predicted: Any) -> Any:
    return predicted


@pytest.mark.parametrize(
    ("output", "given", "reported", "notes"),
    [
        (BINARY, "None", [], []),
        (
            BINARY,
            "['acc', m.BinaryAccuracy(), m.Recall(), 'AUC', m.Precision(name='p')]",
            ["recall", "auc", "precision"],
            [],
        ),
        (BINARY, "(m.BinaryIoU([1]), m.F1Score(threshold=0.5))", ["iou", "f1"], []),
        (BINARY, "{'dense': [m.MeanIoU(2)]}", ["iou"], ["MeanIoU is reported as iou, of class 1 only"]),
        (BINARY, "[m.Recall(0.3), m.AUC(curve='PR')]", [], ["Recall(thresholds=0.3) is not", "AUC(curve=PR) is not"]),
        (SOFTMAX, "[m.MeanIoU(3), m.F1Score('macro'), 'sparse_categorical_accuracy']", ["iou", "f1"], []),
        (SOFTMAX, "[m.Recall()]", ["recall"], ["as the mean over all classes"]),
        (
            SOFTMAX,
            "[m.SparseTopKCategoricalAccuracy(), mine]",
            [],
            ["SparseTopKCategoricalAccuracy is not", "mine is not"],
        ),
        (
            NUMBERS,
            "['mae', 'mse', 'recall']",
            [],
            ["mse is not reported. This model can report error.", "recall is not"],
        ),
    ],
)
def test_each_compiled_metric_is_reported_or_listed_in_a_note(
    output: Output, given: str, reported: list[str], notes: list[str]
) -> None:
    import keras

    found, said = read_metrics(compiled(metrics=eval(given, {"m": keras.metrics, "mine": mine})), [output])
    assert list(found) == reported
    assert all(part in note for part, note in zip(notes, said, strict=True)), said


@pytest.mark.parametrize("given", [{"box": "mae", "label": ["accuracy"]}, [["mae"], "accuracy"]])
def test_only_the_main_output_has_metrics(given: Any) -> None:
    outputs = [Output(name="box", shape=(4,), task=Task.REGRESSION), Output(name="label", shape=(3,), classes=3)]
    found, notes = read_metrics(compiled(metrics=given), outputs)
    assert (found, notes) == (("accuracy",), ["The metric mae of output box is not reported. Only label has metrics."])


def test_weighted_metric_gets_a_note_that_weights_are_ignored() -> None:
    assert read_metrics(compiled(weighted_metrics=["recall"]), [BINARY])[1] == [
        "The weighted metric recall is reported without weights."
    ]


def test_a_loss_that_keras_cannot_serialize_does_not_fail_the_build() -> None:
    model = compiled()
    model.compile(loss=lambda y, predicted: y - predicted, metrics=["recall"])
    assert read_metrics(model, [BINARY]) == (("recall",), [])
    model.compile(loss=partial(mine), metrics=["recall"])
    assert "has no get_config()" in read_metrics(model, [BINARY])[1][0]


def test_a_saved_model_reports_its_compiled_metrics_as_keras_does(tmp_path: Path) -> None:
    import keras

    model = compiled(metrics=[keras.metrics.Recall(), keras.metrics.AUC(num_thresholds=2000)])
    model.save(tmp_path / "falls.keras")
    x = np.random.default_rng(0).normal(size=(1000, 4)).astype("f4")
    y = (x[:, 0] + x[:, 1] ** 2 > 2).astype("i4")
    devices = fleetfed.partition(x, y, devices=5, by="iid")
    run = fleetfed.simulate(tmp_path / "falls.keras", devices, 3, validation=(x, y), progress=False)
    _, recall, auc = run.to_keras(model).evaluate(x, y, verbose=0)
    row = run.history[-1]
    assert (row["recall"], row["auc"]) == pytest.approx((recall, auc), abs=0.002)
    assert 0 < row["holdout_recall"] < 1
