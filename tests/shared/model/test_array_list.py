from __future__ import annotations

import numpy as np
import pytest

import fleetfed
from fleetfed.models.pytorch.tensors import build_from_tensors
from fleetfed.shared.errors import ConfigError
from fleetfed.shared.model.array_list import name_arrays, read_list

KERNEL, ZEROS, ONES = np.arange(6.0).reshape(3, 2).T, np.zeros(3, np.float32), np.ones(3, np.float32)


def test_list_keeps_its_order_shapes_and_dtypes() -> None:
    arrays = [KERNEL, np.array(7), np.array(0.5, np.float16), ONES > 0, np.empty((0, 2)), ONES] * 2
    for found, given in zip(fleetfed.from_flower(arrays).to_flower(), arrays, strict=True):
        np.testing.assert_array_equal(found, given, strict=True)


@pytest.mark.parametrize(
    ("arrays", "variances"),
    [
        ([KERNEL, ONES, ZEROS, ZEROS, ONES, np.array(0), KERNEL], [4]),
        ([KERNEL, ZEROS, ONES, ZEROS, ZEROS, ONES, KERNEL], [5]),
        ([KERNEL, ZEROS, ONES, ZEROS, KERNEL], []),
        ([KERNEL, KERNEL, ONES, ONES], []),
        ([ONES[:1]] * 4, []),
        ([KERNEL, ZEROS, ZEROS, ONES, KERNEL], [3]),
        ([KERNEL, *[ONES, ZEROS, ZEROS, ONES] * 2, KERNEL], [4, 8]),
        ([KERNEL, *[ZEROS, ZEROS, ONES] * 2], [3, 6]),
        ([KERNEL, ONES, ZEROS, ZEROS, ONES, ZEROS, KERNEL], [4]),
        ([KERNEL, ONES, ZEROS, ZEROS, ONES, ONES, ZEROS], [4]),
        ([KERNEL, ZEROS, *[ONES, ZEROS] * 2, KERNEL], []),
        ([KERNEL, ONES, ONES, ONES], []),
    ],
    ids=[
        "PyTorch",
        "Keras",
        "layer normalization",
        "LSTM",
        "coefficients",
        "no scale",
        "two in a row",
        "two without a scale",
        "before a PReLU",
        "before a layer normalization",
        "transformer block",
        "RMS normalizations",
    ],
)
def test_only_batch_normalization_has_a_variance(arrays: list, variances: list[int]) -> None:
    assert [at for at, name in enumerate(name_arrays(arrays)) if name.endswith("running_var")] == variances


@pytest.mark.tensorflow
def test_names_of_keras_variables_identify_a_variance_that_its_position_does_not() -> None:
    import keras

    layers = [keras.layers.Dense(3, use_bias=False), keras.layers.BatchNormalization(center=False, scale=False)]
    model = keras.Sequential([keras.Input((2,)), *layers])
    assert fleetfed.from_flower(model.weights).card.statistics == (1, 2)


@pytest.mark.parametrize("name", ["kernel", "0.weight", "dense.b"])
def test_file_of_named_tensors_is_rejected(name: str) -> None:
    with pytest.raises(ConfigError, match="from_flower"):
        read_list(build_from_tensors({name: KERNEL}, name="named")[0])
