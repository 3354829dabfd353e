"""Covers the builder's objective: a device ends within rounding of Keras's own ``fit`` on the same batches."""

from __future__ import annotations

import numpy as np
import pytest
from fleetfed_testing import edge_models
from fleetfed_testing.replayed_models import MARKS, keras

import fleetfed
from fleetfed.models.export.compare import predict
from fleetfed.models.export.inference import make_inference_file
from fleetfed.shared.data import dataset
from fleetfed.shared.data.config import DataConfig
from fleetfed.shared.model.arrays import part_of
from fleetfed.shared.model.runtime.interpreter import Model, Sgd
from fleetfed.shared.training.class_weights import apply_class_weights, class_weights

pytestmark = MARKS


def flat(model):
    return np.concatenate([each.numpy().ravel() for each in model.trainable_weights])


@pytest.mark.parametrize("case", edge_models.CASES, ids=lambda case: case.__name__)
def test_training_and_evaluation_equal_those_of_keras(case):
    keras.utils.set_random_seed(1)
    model, arguments = case()
    by_class = arguments.pop("class_weight", None)
    built, start = fleetfed.build(model, y=arguments["y"]), flat(model)
    card, order = built.card, np.arange(edge_models.EXAMPLES)
    data = dataset.load(DataConfig(), card, arrays=tuple(arguments.values()))
    (x, y), w = data.batch(order), data.weights(order)
    with Model(built.model, card) as device:
        evaluated = device.evaluate(x, y, w=w)
        inferred, exported = device.infer(x), predict(make_inference_file(built.model), x)
        w = apply_class_weights(card, y, w, class_weights(by_class, card))
        for _ in range(2):
            device.train_epoch(x, y, optimizer=Sgd(lr=0.01, momentum=0.9), order=order, w=w)
        moved = device.get_weights() - start

    expected = model.evaluate(**arguments, batch_size=card.batch, return_dict=True, verbose=0)
    assert evaluated.loss_sum / len(x) == pytest.approx(expected["loss"], rel=1e-4)
    if "accuracy" in expected:
        real = x != 0
        assert evaluated.score_sum / len(x) == pytest.approx((inferred.argmax(-1) == y)[real].mean())
    for output in card.outputs:
        np.testing.assert_allclose(part_of(exported, output.name), part_of(inferred, output.name), atol=1e-4)
    model.fit(**arguments, class_weight=by_class, batch_size=card.batch, epochs=2, shuffle=False, verbose=0)
    assert np.linalg.norm(moved - (flat(model) - start)) < 1e-3 * np.linalg.norm(moved)


@pytest.mark.parametrize("case", [edge_models.class_and_box, edge_models.box_list], ids=lambda case: case.__name__)
def test_simulation_builds_the_model_from_its_data_and_uses_loss_as_the_metric(case):
    keras.utils.set_random_seed(1)
    model, arguments = case()
    run = fleetfed.simulate(model, [tuple(arguments.values())] * 3, 4, progress=False)
    assert run.card.metric == "loss"
    # The targets are random, so only the training loss must fall.
    assert run.history[-1]["training_loss"] < run.history[0]["training_loss"]
