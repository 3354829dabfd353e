"""The numbers, put into the file's rule, against Keras and against the published rules written out."""

from __future__ import annotations

import math
from collections.abc import Callable, Iterator
from dataclasses import replace
from typing import Any

import numpy as np
import pytest
from numpy.typing import NDArray

from fleetfed.shared.model.optimizers import (
    DROPOUT_NOISE_PERIOD_STEPS,
    MOVING_STATISTIC_MOMENTUM,
    Adam,
    Optimizer,
    RmsProp,
    Sgd,
    estimate_statistic,
    step_constants,
    training_signature,
)

Floats = NDArray[np.float64]
STEPS = 300

RULES: dict[str, Optimizer] = {
    "plain descent": Sgd(),
    "momentum": Sgd(lr=0.02, momentum=0.9),
    "nesterov": Sgd(lr=0.02, momentum=0.9, nesterov=True),
    "decayed descent": Sgd(lr=0.02, momentum=0.5, weight_decay=0.1),
    "adam": Adam(),
    "adam, other settings": Adam(lr=0.01, beta1=0.8, beta2=0.95, epsilon=1e-3),
    "adamw": Adam(weight_decay=0.004),
    "nadam": Adam(nesterov=True),
    "nadam, other settings": Adam(lr=0.01, beta1=0.8, beta2=0.95, epsilon=1e-3, nesterov=True, weight_decay=0.01),
    "clipped": Adam(clip_norm=0.5),
    "rmsprop": RmsProp(),
    # This epsilon is near the smaller mean squares, so it matters on which side of the root it is.
    "rmsprop, other settings": RmsProp(lr=0.01, rho=0.8, epsilon=0.1, weight_decay=0.01, clip_norm=5.0),
}


def gradient(w: Any, step: int) -> Any:
    """Noisy and badly scaled, so that every term of a rule shows."""
    noise = np.random.default_rng(step).normal(size=len(w))
    return np.geomspace(0.01, 10, len(w)) * (w - 1) + 0.3 * noise


def by_the_file(rule: Optimizer, steps: int) -> Iterator[Floats]:
    """Run the model file's rule, as the module's docstring has it, in float64."""
    w = np.linspace(-1, 2, 7)
    anchor, first, second = w.copy(), w.copy(), w.copy()
    for step in range(steps):
        n = {name: float(value) for name, value in step_constants(rule, step).items()}
        g = gradient(w, step) + n["mu"] * (w - anchor)
        g = g * min(1.0, n["clip"] / float(np.linalg.norm(g)))
        first = first * n["keep"] + g * n["take"]
        move = first * n["rate"] + g * n["fresh"]
        if training_signature(rule) == "train_adam":
            second = second * n["keep2"] + g * g * n["take2"]
            move = move / (np.sqrt(second + n["floor2"]) + n["floor"])
        w = w * (1 - n["decay"]) - move
        yield w


def published_sgd(rule: Sgd) -> Callable[[Floats, Floats, int], Floats]:
    """Sutskever et al. 2013, section 2, with the velocity looked ahead from the weights that are kept."""
    v = np.zeros(7)

    def step(w: Floats, g: Floats, _: int) -> Floats:
        nonlocal v
        v = rule.momentum * v - rule.lr * g
        return w + (rule.momentum * v - rule.lr * g if rule.nesterov else v)

    return step


def published_adam(rule: Adam) -> Callable[[Floats, Floats, int], Floats]:
    """Kingma and Ba 2015, end of section 2; with Nesterov's momentum Dozat 2015, algorithm 2 with its schedule."""
    m, v, product = np.zeros(7), np.zeros(7), 1.0

    def step(w: Floats, g: Floats, t: int) -> Floats:
        nonlocal m, v, product
        m = rule.beta1 * m + (1 - rule.beta1) * g
        v = rule.beta2 * v + (1 - rule.beta2) * g * g
        if not rule.nesterov:
            rate = rule.lr * math.sqrt(1 - rule.beta2**t) / (1 - rule.beta1**t)
            return w - rate * m / (np.sqrt(v) + rule.epsilon)
        mu, following = (rule.beta1 * (1 - 0.5 * 0.96**each) for each in (t, t + 1))
        product *= mu
        mean = following * m / (1 - product * following) + (1 - mu) * g / (1 - product)
        return w - rule.lr * mean / (np.sqrt(v / (1 - rule.beta2**t)) + rule.epsilon)

    return step


def published_rmsprop(rule: RmsProp) -> Callable[[Floats, Floats, int], Floats]:
    """Goodfellow, Bengio and Courville 2016, "Deep Learning", algorithm 8.5."""
    r = np.zeros(7)

    def step(w: Floats, g: Floats, _: int) -> Floats:
        nonlocal r
        r = rule.rho * r + (1 - rule.rho) * g * g
        return w - rule.lr * g / np.sqrt(rule.epsilon + r)

    return step


PUBLISHED: dict[type, Any] = {Sgd: published_sgd, Adam: published_adam, RmsProp: published_rmsprop}


@pytest.mark.parametrize("name", RULES)
@pytest.mark.long
def test_in_graph_optimizer_matches_the_published_algorithm(name: str) -> None:
    rule = RULES[name]
    step = PUBLISHED[type(rule)](rule)
    w = np.linspace(-1, 2, 7)
    for t, found in enumerate(by_the_file(rule, STEPS)):
        g = gradient(w, t)
        if rule.clip_norm:
            g = g / max(1.0, float(np.linalg.norm(g)) / rule.clip_norm)
        w = step(w * (1 - rule.lr * rule.weight_decay), g, t + 1)
        np.testing.assert_allclose(found, w, rtol=1e-4, atol=1e-5)


def keras_rule(rule: Optimizer) -> Any:
    """Keras's optimizer of the same name and settings."""
    import keras

    common = {"weight_decay": rule.weight_decay or None, "clipnorm": rule.clip_norm or None}
    if isinstance(rule, Sgd):
        return keras.optimizers.SGD(rule.lr, momentum=rule.momentum, nesterov=rule.nesterov, **common)
    if isinstance(rule, RmsProp):
        return keras.optimizers.RMSprop(rule.lr, rho=rule.rho, epsilon=rule.epsilon, **common)
    kind = keras.optimizers.Nadam if rule.nesterov else keras.optimizers.Adam
    return kind(rule.lr, beta_1=rule.beta1, beta_2=rule.beta2, epsilon=rule.epsilon, **common)


@pytest.mark.tensorflow
@pytest.mark.parametrize("name", RULES)
def test_in_graph_optimizer_matches_keras(name: str) -> None:
    import keras

    rule = RULES[name]
    theirs = keras_rule(rule)
    w = keras.Variable(np.linspace(-1, 2, 7), dtype="float32")
    for t, found in enumerate(by_the_file(rule, 100)):
        theirs.apply([keras.ops.convert_to_tensor(gradient(np.asarray(w), t), dtype="float32")], [w])
        np.testing.assert_allclose(found, np.asarray(w), rtol=1e-3, atol=1e-4)


@pytest.mark.tensorflow
def test_optimizer_defaults_match_keras() -> None:
    import keras

    sgd, adam = keras.optimizers.SGD().get_config(), keras.optimizers.Adam().get_config()
    assert Sgd() == Sgd(lr=round(sgd["learning_rate"], 6), momentum=sgd["momentum"], nesterov=sgd["nesterov"])
    assert Adam() == Adam(
        lr=round(adam["learning_rate"], 6), beta1=adam["beta_1"], beta2=adam["beta_2"], epsilon=adam["epsilon"]
    )
    rmsprop = keras.optimizers.RMSprop().get_config()
    assert RmsProp() == RmsProp(lr=round(rmsprop["learning_rate"], 6), rho=rmsprop["rho"], epsilon=rmsprop["epsilon"])


def test_proximal_term_keeps_weights_near_their_initial_values() -> None:
    free, held = (list(by_the_file(Sgd(lr=0.02, proximal=mu), STEPS))[-1] for mu in (0.0, 50.0))
    start = np.linspace(-1, 2, 7)
    assert np.linalg.norm(held - start) < 0.2 * np.linalg.norm(free - start)


def test_noise_counter_increments_per_step_and_wraps_at_its_period() -> None:
    steps = [int(step_constants(Sgd(noise=DROPOUT_NOISE_PERIOD_STEPS - 2), step)["step"]) for step in range(4)]
    assert steps == [DROPOUT_NOISE_PERIOD_STEPS - 2, DROPOUT_NOISE_PERIOD_STEPS - 1, 0, 1]


def test_live_statistics_flag_is_passed_as_a_step_constant() -> None:
    assert step_constants(Adam(), 0)["live"] == 1
    assert step_constants(Adam(live_statistics=False), 0)["live"] == 0


@pytest.mark.parametrize("rule", [Adam(), Adam(nesterov=True), Sgd(momentum=0.9)])
def test_step_constants_stay_finite_after_any_number_of_steps(rule: Optimizer) -> None:
    assert all(np.isfinite(value) for step in (0, 1, 10**4, 10**9) for value in step_constants(rule, step).values())


@pytest.fixture(scope="module")
def normalized() -> Any:
    """A Keras model with batch normalization, and its file, which can clip."""
    import keras
    from keras import layers

    from fleetfed.models.builder.build import build

    keras.utils.set_random_seed(4)
    blocks = [layers.Dense(6), layers.BatchNormalization(momentum=0.9), layers.Activation("tanh"), layers.Dense(3)]
    model = keras.Sequential([layers.Input((5,)), *blocks], name="normalized")
    loss = keras.losses.SparseCategoricalCrossentropy(from_logits=True)
    return model, loss, build(model, batch_size=8, loss=loss, clip=True)


@pytest.mark.tensorflow
@pytest.mark.filterwarnings("ignore")
@pytest.mark.parametrize("live", [True, False])
@pytest.mark.parametrize("name", RULES)
def test_built_model_training_matches_keras(normalized: Any, name: str, live: bool) -> None:
    import tensorflow as tf

    from fleetfed.shared.model.runtime.interpreter import Model

    model, loss, built = normalized
    # An epsilon that is not tiny: else steps along a gradient of almost zero are the signs of rounding errors.
    rule = replace(RULES[name], live_statistics=live)
    if not isinstance(rule, Sgd):
        rule = replace(rule, epsilon=1e-2)
    theirs, start = keras_rule(rule), model.get_weights()
    rng = np.random.default_rng(2)
    with Model(built.data, built.card) as own:
        for _ in range(12):
            x, y = rng.normal(1, 2, (8, 5)).astype(np.float32), rng.integers(0, 3, 8).astype(np.int32)
            own.train_epoch(x, y, optimizer=rule, order=np.arange(8))
            with tf.GradientTape() as tape:
                value = loss(y, model(x, training=live))
            theirs.apply(tape.gradient(value, model.trainable_weights), model.trainable_weights)
        found, expected = own.get_weights(), np.concatenate([np.ravel(each) for each in model.get_weights()])
    model.set_weights(start)
    np.testing.assert_allclose(found, expected, atol=2e-5)


@pytest.mark.parametrize("steps", [1, 7, 200])
def test_estimated_moving_statistic_removes_initial_value_bias(steps: int) -> None:
    start, seen = np.array([1.0, 0.0], dtype=np.float32), np.array([0.01, 5.0], dtype=np.float32)
    moved = start
    for _ in range(steps):
        moved = moved * np.float32(MOVING_STATISTIC_MOMENTUM) + seen * np.float32(1 - MOVING_STATISTIC_MOMENTUM)
    np.testing.assert_allclose(estimate_statistic(start, moved, steps), seen, rtol=1e-3)
