"""A list of arrays holds either a model's inputs or its examples."""

from __future__ import annotations

from dataclasses import replace

import numpy as np
import pytest

from fleetfed import Run, partition
from fleetfed.models import zoo
from fleetfed.shared.data.config import DataConfig
from fleetfed.shared.data.dataset import load, read_targets
from fleetfed.shared.errors import ConfigError, DataError

DIGITS = zoo.load("digits", 1).card
(IMAGE,) = DIGITS.inputs
PAIR = replace(DIGITS, inputs=(replace(IMAGE, name="right"), replace(IMAGE, name="left")))
FIRST, SECOND = np.random.default_rng(0).random((2, 20, 8, 8, 1), np.float32)
LABELS = np.arange(20) % 10


@pytest.mark.parametrize("container", [list, tuple])
@pytest.mark.parametrize("examples", [2, 20])
def test_inputs_are_matched_in_the_order_of_the_model(container, examples):
    x = container([FIRST[:examples], SECOND[:examples]])
    data = load(DataConfig(), PAIR, arrays=(x, LABELS[:examples]))
    np.testing.assert_array_equal(data.x["right"], FIRST[:examples])
    np.testing.assert_array_equal(data.x["left"], SECOND[:examples])


def test_partition_keeps_the_inputs_of_an_example_together():
    (arrays, _) = partition([FIRST, FIRST / 2], LABELS, devices=2, by="iid").values()
    data = load(DataConfig(), PAIR, arrays=arrays)
    assert len(data) == 10
    np.testing.assert_array_equal(data.x["left"], data.x["right"] / 2)


def test_targets_are_read_without_a_model():
    np.testing.assert_array_equal(read_targets(DataConfig(), arrays=([FIRST, SECOND], LABELS)), LABELS)


def test_single_input_may_be_in_a_list():
    np.testing.assert_array_equal(load(DataConfig(), DIGITS, arrays=([FIRST], LABELS)).x, FIRST)


@pytest.mark.parametrize("card", [DIGITS, None])
@pytest.mark.parametrize("examples", [1, 2, 8, 20])
def test_list_of_examples_is_not_taken_for_inputs(card, examples):
    data = load(DataConfig(), card, arrays=(list(FIRST[:examples]), LABELS[:examples]))
    np.testing.assert_array_equal(data.x, FIRST[:examples])


@pytest.mark.parametrize(
    ("arrays", "function", "shape"), [(3, "", (30,)), (3, "sensor:read", (3, 30)), (17, "", (17, 30))]
)
def test_equal_lists_are_inputs_and_outputs_unless_they_are_long_or_a_function_returns_them(arrays, function, shape):
    x, y = [np.zeros((30, 4), np.float32)] * arrays, [np.arange(30)] * arrays
    assert read_targets(DataConfig(function=function), arrays=(x, y)).shape == shape


@pytest.mark.parametrize(("card", "length"), [(PAIR, 3), (DIGITS, 2)])
def test_list_of_the_wrong_length_is_rejected_with_the_names_of_the_inputs(card, length):
    with pytest.raises(DataError, match=f"list of length {length}, expected one array .*: {card.inputs[0].name}"):
        load(DataConfig(), card, arrays=([FIRST] * length, LABELS))


@pytest.mark.parametrize(("arrays", "has_targets"), [(12, True), (2, True), (2, False)])
def test_partition_without_a_model_rejects_a_list_that_may_be_inputs_or_examples(arrays, has_targets):
    x, y = [np.zeros((30, 4))] * arrays, [np.arange(30)] * arrays
    with pytest.raises(ConfigError, match=r"may be inputs or examples.*dictionary.*np\.stack"):
        partition(x, y if has_targets else None, devices=2, by="iid")


def test_partition_reads_a_list_as_its_shapes_or_the_model_require():
    def first_x(x, y=None, **arguments):
        return partition(x, y, devices=2, by="iid", **arguments)["d-01"][0]

    assert first_x(list(FIRST[:12]), LABELS[:12]).shape == (6, 8, 8, 1)
    assert first_x([FIRST, SECOND[:, 0]]).dtype.names == ("0", "1")
    assert first_x([FIRST, SECOND], model=Run(model=b"", card=PAIR)).dtype.names == ("0", "1")


def test_single_input_in_a_list_may_omit_its_channel_axis():
    run = Run(model=zoo.load("digits", 1).data, card=DIGITS)
    np.testing.assert_array_equal(run.predict([FIRST[..., 0]]), run.predict(FIRST))
