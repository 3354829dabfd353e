"""Only inputs that are far from 1, and that the model does not scale, are standardized."""

from __future__ import annotations

from dataclasses import replace

import numpy as np
import pytest
from fleetfed_testing.deployed import imported, perceptron

from fleetfed.models import zoo
from fleetfed.models.assembly.built import BuiltModel, with_default_scaling
from fleetfed.sdk.checks.standardize import required_statistics
from fleetfed.sdk.run import Run
from fleetfed.shared.data.examples import Examples
from fleetfed.shared.model.card import Scaling
from fleetfed.shared.model.table import read_weights, write_weights
from tests.integration.test_tasks import model


@pytest.mark.parametrize(
    ("value", "scaling", "expected"),
    [
        (-40.0, Scaling.NONE, True),
        (0.001, Scaling.NONE, True),
        (1.0, Scaling.NONE, False),
        (0.0, Scaling.NONE, False),
        (np.uint8(1), Scaling.NONE, False),
        (200.0, Scaling.RAW, False),
    ],
)
def test_need_to_standardize_depends_on_values_and_input_scaling(value, scaling, expected):
    card = zoo.load("digits", 1).card
    card = replace(card, inputs=(replace(card.inputs[0], scaling=scaling),))
    devices = [Examples.of(np.full((4, 8, 8, 1), value), np.zeros(4))] * 2
    assert (required_statistics(card, devices) is not None) == expected


@pytest.mark.long_cases
@pytest.mark.parametrize(
    ("mean", "bias", "expected"), [(1013, 0, True), (1013, 1013, False), (1013, 3, False), (1, 0, False)]
)
def test_large_targets_are_scaled_only_if_the_output_layer_is_untrained(mean, bias, expected):
    built = imported(perceptron(3, 1), objective="regression")
    card = replace(built.card, is_pretrained=False)
    file = bytearray(built.data)
    write_weights(file, card.table, np.full(4, bias, np.float32))
    devices = [Examples.of(np.zeros((8, 3), np.float32), np.full((8, 1), mean, np.float32))] * 2
    found = required_statistics(card, devices, bytes(file))
    assert (found and (found.mean.size, *found.target_mean)) == ((0, mean) if expected else None)


@pytest.mark.long_cases
@pytest.mark.parametrize(("offset", "expected"), [(0, False), (1000, True)])
def test_regression_with_a_zero_bias_keeps_raw_values_if_it_beats_the_mean(offset, expected):
    built = imported(perceptron(3, 1), objective="regression")
    card = replace(built.card, is_pretrained=False)
    file = bytearray(built.data)
    write_weights(file, card.table, np.array([0.5, 0.5, 0.5, 0], np.float32))
    x = np.random.default_rng(0).normal(1013, 10, (40, 3)).astype(np.float32)
    devices = [Examples.of(x, Run(model=bytes(file), card=card).predict(x) + offset)] * 2
    assert (required_statistics(card, devices, bytes(file)) is not None) == expected


@pytest.mark.parametrize("is_trained", [False, True])
def test_autoencoder_keeps_raw_values_only_if_it_is_trained(is_trained):
    file, card = bytearray(model("autoencoder").file), model("autoencoder").card
    if is_trained:
        write_weights(file, card.table, np.random.default_rng(0).standard_normal(card.parameters, np.float32))
    devices = [Examples.of(np.full((8, 6), 230, np.float32), np.empty((8, 0)))] * 2
    assert (required_statistics(card, devices, bytes(file)) is None) == is_trained
    assert with_default_scaling(BuiltModel(data=bytes(file), card=card)).card.scales_on_device != is_trained


@pytest.mark.parametrize("trained_layers", [(), (0,), (0, -1)], ids=["none", "base", "all"])
def test_classifier_keeps_raw_inputs_if_any_layer_is_trained(trained_layers):
    built = zoo.load("digits", 1)
    card = replace(built.card, inputs=(replace(built.card.inputs[0], scaling=Scaling.NONE),))
    file = bytearray(built.data)
    weights = read_weights(file, card.table).copy()
    biases = [part for slot, part in zip(card.tensors, card.table.splits(), strict=True) if slot.name.endswith("bias")]
    for layer in trained_layers:
        weights[biases[layer]] = np.random.default_rng(0).normal(size=weights[biases[layer]].size)
    write_weights(file, card.table, weights)
    devices = [Examples.of(np.full((4, 8, 8, 1), 230, np.float32), np.zeros(4))] * 2
    assert (required_statistics(card, devices, bytes(file)) is None) == bool(trained_layers)
