"""Losses as people write them: with or without an axis, for classes one-hot or by number."""

from __future__ import annotations

import numpy as np
import pytest

from fleetfed.shared.errors import ConfigError

pytestmark = [pytest.mark.tensorflow, pytest.mark.filterwarnings("ignore")]


def squared(y, output):
    import keras

    return keras.ops.mean(keras.ops.square(y - output))  # Of the whole batch: no axis.


def of_numbers(y, output):
    import keras

    return keras.losses.sparse_categorical_crossentropy(y, output)


def of_rows(y, output):
    import keras

    return -keras.ops.sum(y * keras.ops.log(output), axis=-1)


def root(y, output):
    import keras

    return keras.ops.sqrt(squared(y, output))


def with_the_batch(y, output):
    return of_rows(y, output) + root(y, output)


def broken(y, output):
    return 1 / 0


def objective(loss, activation="softmax", **options):
    import keras

    from fleetfed.models.builder.programs import trace_model

    model = keras.Sequential([keras.Input((4,)), keras.layers.Dense(3, activation=activation)])
    model.compile(loss=loss)
    return trace_model(model, batch=2, **options).objective.heads[0]


@pytest.mark.parametrize("loss", [squared, of_numbers, of_rows])
def test_per_example_loss_matches_the_custom_loss_of_that_example_alone(loss):
    found = objective(loss)
    assert found.output.task == "classification"
    output = np.random.default_rng(0).dirichlet([1, 1, 1], 5).astype(np.float32)
    y = np.array([0, 2, 1, 1, 0], np.int32)
    target = y if loss is of_numbers else np.eye(3, dtype=np.float32)[y]
    alone = [np.mean(loss(target[i : i + 1], output[i : i + 1])) for i in range(5)]
    np.testing.assert_allclose(found.function(found.target(y, "float32"), output), alone, rtol=1e-5)


def test_batch_level_loss_is_flagged_as_batchwise():
    assert objective(root).batchwise
    assert not objective(squared).batchwise


def test_a_loss_that_mixes_examples_is_rejected():
    with pytest.raises(ConfigError, match=r"mixes the examples.*axis=-1"):
        objective(with_the_batch)


def test_failing_custom_loss_is_reported_with_its_name_and_exception():
    with pytest.raises(ConfigError, match=r"the loss broken fails.*ZeroDivisionError"):
        objective(broken)


def test_a_custom_loss_needs_no_task():
    found = objective(squared, None).output
    assert (found.task, found.target_shape) == ("custom", (3,))
    assert objective(of_numbers, None).output.target_shape == ()


def test_the_shape_of_the_targets_can_be_given():
    def nearest(y, output):
        import keras

        return keras.ops.min(keras.ops.sum(keras.ops.square(y - output[:, None, :]), 2), 1) * y[:, 4, 0]

    with pytest.raises(ConfigError, match=r"--data.*--target-shape"):
        objective(nearest, None)
    for options in ({"target_shape": (5, 3)}, {"y": np.zeros((9, 5, 3))}):
        assert objective(nearest, None, **options).output.target_shape == (5, 3)
