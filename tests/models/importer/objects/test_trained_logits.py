"""Covers the training step that scores only a detector's trained classes."""

import numpy as np
import pytest
from fleetfed_testing.deployed import imported
from fleetfed_testing.object_detectors import FAMILIES, original, squares

from fleetfed.models.importer.objects import program
from fleetfed.shared.model.runtime.interpreter import Model


def loss_and_gradient(built):
    pictures, y = squares(built.card.batch)
    with Model(built.data, built.card) as runtime:
        weights = runtime.get_weights()
        runtime.set_weights(weights + np.random.default_rng(0).normal(0, 0.1, weights.shape).astype(np.float32))
        return runtime.gradients(pictures / np.float32(255), y, np.ones(len(y), np.float32))


@pytest.mark.long
@pytest.mark.parametrize("classes", [["0", "2"], ["0", "1", "2"]], ids=["some", "all"])
@pytest.mark.parametrize("family", FAMILIES)
def test_short_step_has_the_loss_and_the_gradient_of_the_whole_one(family, classes, monkeypatch) -> None:
    short = imported(original(family), train_classes=classes, input_range=(0, 1))
    monkeypatch.setattr(program, "find_trained_logits", lambda network, logits, by_class, layers, classes: None)
    whole = imported(original(family), train_classes=classes, input_range=(0, 1))
    assert short.data != whole.data
    loss, gradient = loss_and_gradient(short)
    expected_loss, expected_gradient = loss_and_gradient(whole)
    assert loss == pytest.approx(expected_loss, rel=1e-5)
    assert expected_gradient.any()
    np.testing.assert_allclose(gradient, expected_gradient, rtol=1e-4, atol=1e-6)
