"""What `compile()` says about the optimizer holds in a fleet, or is named."""

from __future__ import annotations

from typing import Any

import numpy as np
import pytest

import fleetfed
from fleetfed.shared.wire.messages import Optimizer

keras = pytest.importorskip("keras")
pytestmark = pytest.mark.tensorflow

EXACT: dict[str, Any] = {
    "mode": "plain",
    "weight_cap": 1,
    "clips": {"bits": 16, "reach": 0.1},
    "patch": {"bits": 16},
}
X = np.random.default_rng(0).normal(size=(16, 4)).astype(np.float32)
Y = (X[:, 0] > 0).astype(np.int32)


def compiled(optimizer: Any) -> Any:
    keras.utils.set_random_seed(1)
    model = keras.Sequential([keras.Input((4,)), keras.layers.Dense(2, "softmax", bias_initializer="ones")])
    model.compile(optimizer, "sparse_categorical_crossentropy")
    return model


def read(optimizer: Any) -> tuple[Any, str]:
    from fleetfed.models.builder.optimizer import read_optimizer

    settings, notes = read_optimizer(compiled(optimizer))
    assert settings is not None
    return settings.for_round(1, None), " ".join(notes)


@pytest.mark.parametrize(
    ("make", "rounds", "epochs"),
    [
        (lambda: keras.optimizers.SGD(0.03, momentum=0.5, nesterov=True, clipnorm=0.2), 1, 3),
        (lambda: keras.optimizers.AdamW(0.004, weight_decay=0.3, beta_1=0.7), 1, 3),
        (lambda: "rmsprop", 1, 3),
        (lambda: keras.optimizers.RMSprop(0.004, rho=0.6, epsilon=0.01), 1, 3),
        (lambda: keras.optimizers.SGD(keras.optimizers.schedules.ExponentialDecay(0.05, 1, 0.5)), 3, 1),
    ],
)
def test_single_device_simulation_matches_keras_fit_with_the_compiled_optimizer(
    make: Any, rounds: int, epochs: int
) -> None:
    model = compiled(make())
    run = fleetfed.simulate(model, [(X, Y)], rounds, epochs=epochs, holdout=0, server="fedavg", progress=False, **EXACT)
    before = model.get_weights()
    model.fit(X, Y, batch_size=len(X), epochs=rounds * epochs, verbose=0)
    # A second instance has other layer names.
    found = run.to_keras(compiled("sgd")).get_weights()
    for ours, theirs, first in zip(found, model.get_weights(), before, strict=True):
        np.testing.assert_allclose(ours, theirs, atol=0.01 * np.abs(theirs - first).max())


@pytest.mark.parametrize("kind", Optimizer)
def test_each_optimizer_of_devices_is_read_from_its_keras_name_without_a_note(kind: Optimizer) -> None:
    training, notes = read(kind.value)
    assert (training.optimizer, notes) == (kind, "")


@pytest.mark.parametrize(("option", "value"), [("momentum", 0.9), ("centered", True)])
def test_rmsprop_with_an_unsupported_option_runs_plain_and_has_a_note(option: str, value: Any) -> None:
    training, notes = read(keras.optimizers.RMSprop(**{option: value}))
    assert training == read("rmsprop")[0]
    assert f"{option} is ignored. Devices use plain RMSprop" in notes


def test_unsupported_optimizers_and_options_are_listed_in_notes() -> None:
    training, notes = read(keras.optimizers.Adadelta(1.0))
    assert (training.optimizer, training.learning_rate) == (Optimizer.ADAM, 0.001)
    assert "cannot run Adadelta" in notes
    assert "They support SGD, Adam, AdamW, Nadam, RMSprop." in notes
    _, notes = read(keras.optimizers.Adam(amsgrad=True, clipvalue=1.0, use_ema=True, gradient_accumulation_steps=2))
    assert all(name in notes for name in ("amsgrad", "clipvalue", "use_ema", "gradient_accumulation_steps"))


def test_zero_decay_adamw_and_loss_scale_optimizer_are_read_correctly() -> None:
    assert read(keras.optimizers.AdamW(weight_decay=0.0))[0].decay == 0
    assert read(keras.optimizers.LossScaleOptimizer(keras.optimizers.SGD(0.3)))[0].learning_rate == 0.3
