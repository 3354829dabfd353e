"""What a model learns follows from its loss; nothing is guessed."""

from __future__ import annotations

from typing import Any

import numpy as np
import pytest

from fleetfed.shared.errors import ConfigError

pytestmark = [pytest.mark.tensorflow, pytest.mark.filterwarnings("ignore")]


def model(outputs: int, activation: str | None = None, inputs: tuple[int, ...] = (4,), compiled: Any = None) -> Any:
    import keras

    made = keras.Sequential([keras.Input(inputs), keras.layers.Dense(outputs, activation=activation)])
    if compiled is not None:
        made.compile(loss=compiled)
    return made


def objective(made: Any, **options: Any) -> Any:
    from fleetfed.models.builder.programs import trace_model

    return trace_model(made, batch=2, **options).objective.outputs[0]


@pytest.mark.parametrize(
    ("outputs", "activation", "loss", "task", "classes", "target"),
    [
        (3, "softmax", None, "classification", 3, ()),
        (3, "softmax", "sparse_categorical_crossentropy", "classification", 3, ()),
        (3, "softmax", "categorical_crossentropy", "classification", 3, ()),
        (1, "sigmoid", None, "classification", 2, ()),
        (1, "sigmoid", "binary_crossentropy", "classification", 2, ()),
        (3, "softmax", "mse", "classification", 3, ()),
        (3, "sigmoid", "binary_crossentropy", "multi_label", 3, (3,)),
        (4, "sigmoid", "binary_crossentropy", "regression", 0, (4,)),
        (4, None, "mse", "regression", 0, (4,)),
        (1, None, "mse", "regression", 0, (1,)),
        (2, None, "mae", "regression", 0, (2,)),
        (2, None, "Huber", "regression", 0, (2,)),
    ],
)
def test_task_is_inferred_from_the_loss(outputs, activation, loss, task, classes, target):
    found = objective(model(outputs, activation, compiled=loss))
    assert (found.task, found.classes, found.target_shape) == (task, classes, target)
    # The same without compiling, where the loss is named.
    assert loss is None or objective(model(outputs, activation), loss=loss).task == task


@pytest.mark.parametrize(
    ("y", "task", "autoencodes"),
    [
        (None, "regression", True),
        (np.empty((5, 0)), "reconstruction", False),
        (np.zeros(5), "reconstruction", False),
        (np.ones((5, 4)), "multi_label", False),
        (np.full((5, 4), 0.3), "regression", False),
    ],
)
def test_a_model_is_an_autoencoder_only_if_its_data_has_no_target(y, task, autoencodes):
    found = objective(model(4, "sigmoid", compiled="binary_crossentropy"), y=y)
    assert (found.task, found.autoencodes) == (task, autoencodes)


def test_scalar_input_and_output_is_inferred_as_regression():
    assert objective(model(1, inputs=(1,), compiled="mse")).task == "regression"


def test_sigmoid_output_is_a_probability_but_hinge_output_is_not():
    assert not objective(model(1, "tanh"), loss="hinge").probabilities
    assert objective(model(1, "sigmoid"), loss="binary_crossentropy").probabilities


def test_explicit_task_overrides_the_inferred_task():
    assert objective(model(4, compiled="mse"), objective="regression").target_shape == (4,)


@pytest.mark.parametrize(
    ("outputs", "activation", "options", "message"),
    [
        (3, None, {}, "was not compiled.*loss='mse'.*from_logits=True"),
        (1, None, {}, "was not compiled"),
        (3, None, {"loss": "sparse_categorical_crossentropy"}, "neither a softmax nor a sigmoid.*from_logits=True"),
        (3, "relu", {"loss": "categorical_crossentropy"}, "neither a softmax nor a sigmoid"),
        (1, "softmax", {"loss": "binary_crossentropy"}, "always 1"),
        (3, "softmax", {"loss": "nonsense"}, "unknown loss 'nonsense'"),
        (3, "softmax", {"objective": "guessing"}, "unknown objective 'guessing'.*classification"),
        (3, None, {"loss": {"a": "mse", "b": "mse"}}, "entries of `loss` do not match"),
        (3, None, {"loss": "ctc"}, "CTC loss.*custom trainer"),
        (3, None, {"loss": "mse", "objective": "reconstruction"}, "same shape as the input"),
    ],
)
def test_undeterminable_loss_or_task_raises_config_error(outputs, activation, options, message):
    with pytest.raises(ConfigError, match=message):
        objective(model(outputs, activation), **options)


@pytest.mark.parametrize("outputs", [1, 3])
def test_poisson_needs_an_output_that_cannot_be_negative(outputs: int) -> None:
    with pytest.raises(ConfigError, match="NaN for a negative output"):
        objective(model(outputs, compiled="poisson"))
    for activation in ("relu", "exponential"):
        assert objective(model(outputs, activation, compiled="poisson")).loss == "poisson"
