"""Covers batch normalization in a training step, against NumPy in float64."""

from __future__ import annotations

import numpy as np
import pytest
from ai_edge_litert import schema_py_generated as schema

from fleetfed.models.assembly.built import assemble
from fleetfed.models.autodiff.program import Program, Weight
from fleetfed.models.autodiff.signatures import write_program
from fleetfed.shared.model.card import Input, Output, Task, TensorKind
from fleetfed.shared.model.ordinary.write_back import BATCH_NORM_EPSILON
from fleetfed.shared.model.runtime.interpreter import Model, Sgd

SAMPLE_WEIGHTS = np.array([0.5, 2.0, 1.0, 0.0], np.float32)
"""The last example is padding."""


def normalizing_model(shape):
    """Return a model that scales each pixel by a weight, and then normalizes."""
    rng = np.random.default_rng(0)

    def weight(size, kind=TensorKind.TRAINED):
        return Weight(rng.uniform(0.5, 1.5, size).astype(np.float32), kind)

    program = Program(
        inputs=(Input(shape=shape),),
        outputs=(Output(shape=shape, task=Task.REGRESSION, loss="mse"),),
        weights={
            "gain": weight(shape),
            "n/gamma": weight(shape[-1]),
            "n/beta": weight(shape[-1]),
            "n/moving_mean": weight(shape[-1], TensorKind.MEAN),
            "n/moving_variance": weight(shape[-1], TensorKind.VARIANCE),
        },
        forward=lambda variables, feeds: [variables.normalize("n", feeds["x"] * variables.read("gain"))],
    )
    data, card = write_program(program, batch=len(SAMPLE_WEIGHTS), clip=False, metadata={}, name="n", builder="test")
    values = [each.values.astype(np.float64) for each in program.weights.values()]
    return assemble(data, card, program.initial_weights(), "float32"), values


@pytest.mark.long_cases
@pytest.mark.parametrize("live", [True, False])
@pytest.mark.parametrize("shape", [(4, 4, 8), (7, 5, 6), (1, 13, 24), (2, 3, 130), (32, 32, 16)], ids=str)
def test_gradients_match_numpy_however_many_pixels_share_a_line(shape, live):
    built, (gain, gamma, beta, mean, variance) = normalizing_model(shape)
    x, y = np.random.default_rng(1).normal(1, 2, (2, len(SAMPLE_WEIGHTS), *shape)).astype(np.float32)
    with Model(built.data, built.card) as model:
        _, gradient = model.gradients(x, y, SAMPLE_WEIGHTS, optimizer=Sgd(live_statistics=live))

    x, y, pixels = x[:-1], y[:-1], (0, 1, 2)
    scaled = x * gain
    if live:
        mean, variance = scaled.mean(pixels), scaled.var(pixels)
    scale = 1 / np.sqrt(variance + BATCH_NORM_EPSILON)
    normalized = (scaled - mean) * scale
    grad = 2 * (normalized * gamma + beta - y) * SAMPLE_WEIGHTS[:-1, None, None, None] / y.size
    through_statistics = grad.mean(pixels) + normalized * (grad * normalized).mean(pixels) if live else 0
    gain_gradient = ((grad - through_statistics) * gamma * scale * x).sum(0)
    expected = gain_gradient.ravel(), (grad * normalized).sum(pixels), grad.sum(pixels)
    for part, wanted in zip(built.card.table.splits(), expected, strict=False):
        assert np.linalg.norm(gradient[part] - wanted) < 2e-6 * np.linalg.norm(wanted)


@pytest.mark.long
def test_normalization_keeps_no_tensor_as_an_output_of_inference_or_training():
    built, _ = normalizing_model((32, 32, 16))
    signatures = schema.ModelT.InitFromPackedBuf(built.data).signatureDefs
    outputs = {each.signatureKey: [end.name for end in each.outputs] for each in signatures}
    assert outputs[b"infer"] == [b"scores"]
    assert outputs[b"train_adam"] == [b"loss"]
