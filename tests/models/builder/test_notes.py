"""Whatever devices do differently from Keras is listed."""

from __future__ import annotations

import pytest
from fleetfed_testing import edge_models
from fleetfed_testing.replayed_models import MARKS, keras

import fleetfed
from fleetfed.models.builder.notes import notes_on
from fleetfed.models.builder.programs import trace_model

pytestmark = MARKS


@pytest.mark.parametrize(
    ("name", "expected"),
    [("vae", "use their means"), ("own_compute_loss", "sample_weight"), ("dice", "one value for a whole batch")],
)
def test_each_difference_from_keras_produces_a_build_note(name, expected):
    (note,) = notes_on(trace_model(getattr(edge_models, name)()[0], batch=2))
    assert expected in note


def test_the_optimizer_and_the_metrics_have_notes_only_if_they_differ():
    model = edge_models.falls()[0]
    assert notes_on(trace_model(model, batch=2)) == []
    model.compile("adagrad", "binary_crossentropy", metrics=[keras.metrics.Hinge()])
    optimizer, metric = notes_on(trace_model(model, batch=2))
    assert "Adagrad" in optimizer
    assert "Hinge" in metric


def test_dropout_masks_that_inference_does_not_use_have_no_note():
    model = keras.Sequential([keras.Input((4, 2)), keras.layers.GRU(3, dropout=0.1, recurrent_dropout=0.2)])
    assert notes_on(trace_model(model, batch=2, loss="mse")) == []


def test_a_build_in_python_warns_with_the_notes():
    model = keras.Sequential([keras.Input((2,)), keras.layers.Dense(1)])
    model.compile("adagrad", "mse")
    with pytest.warns(UserWarning, match="differ from Keras.*Adagrad"):
        fleetfed.build(model)
