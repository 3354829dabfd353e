"""One simulated round: who trains where, whose update counts, and how updates are combined."""

from __future__ import annotations

import threading
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import numpy as np
import pytest
from fleetfed_testing.simulated_digits import PARTS, X, Y, run, step_of
from fleetfed_testing.training_jobs import Fixed, trained

from fleetfed.sdk.run import HISTORY_COLUMNS
from fleetfed.shared.errors import ConfigError


def test_a_device_trains_on_the_executor_that_has_its_data() -> None:
    places = {}

    def trainer(device: str, data: Any) -> Fixed:
        places[device] = threading.current_thread().name
        return Fixed(trained())

    with ThreadPoolExecutor(1, "north") as north, ThreadPoolExecutor(1, "south") as south:
        run(1, trainer=trainer, executor=dict.fromkeys(PARTS, north) | {"d-02": south})
    assert places == dict.fromkeys(PARTS, "north_0") | {"d-02": "south_0"}


@pytest.mark.parametrize(
    ("rule", "step"),
    [
        ({}, -0.025),
        ({"combine": lambda updates: np.median([delta for _, delta in updates.values()], axis=0)}, 0.01),
    ],
)
def test_robust_rules_limit_the_effect_of_a_sign_flipping_device(rule: dict[str, Any], step: float) -> None:
    def trainer(device: str, data: Any) -> Fixed:
        return Fixed(trained(-0.2 if device == "d-01" else 0.01, examples=50))

    result = run(1, trainer=trainer, weight_cap=1, patch={"bits": 16}, **rule)
    assert step_of(result) == pytest.approx(step, abs=0.002)


@pytest.mark.long
def test_an_aborted_round_has_all_columns_and_its_reason() -> None:
    history = run(
        1, quorum_minimum=6, pace=lambda device, number: None if (device, number) == ("d-02", 1) else 2
    ).history
    from_counts = ("holdout_balanced_accuracy", "holdout_baseline_balanced_accuracy", "holdout_baseline_accuracy")
    assert [tuple(row) for row in history] == [HISTORY_COLUMNS, (*HISTORY_COLUMNS, *from_counts)]
    assert [row["reason"] for row in history] == [
        "only 5 of 6 required contributors (quorum_minimum); silent (1)",
        None,
    ]
    masked = run(1, mode="secure", minimum_cohort=6, pace=lambda device, _: None if device == "d-02" else 2, stop=bool)
    assert "only 5 of 6 required contributors (minimum_cohort)" in masked.history[0]["reason"]
    with pytest.warns(UserWarning, match=r"10 aborted rounds in a row: .* labels \(6\)"):
        run(labels={"ward": "3"})


@pytest.mark.long
def test_an_update_after_the_deadline_does_not_count() -> None:
    (row,) = run(1, pace=lambda device, _: 1000 if device == "d-01" else 1).history
    assert (row["contributors"], row["missing"], row["fleet_seconds"]) == (5, {"late": 1}, 600)


@pytest.mark.parametrize("pace", [-1.0, float("nan")])
def test_invalid_pace_return_value_raises_config_error(pace: float) -> None:
    with pytest.raises(ConfigError, match=f"`pace` returned {pace} for d-01"):
        run(1, pace=lambda *_: pace)


@pytest.mark.parametrize(
    "settings",
    [
        {},
        {"server": {"name": "momentum", "beta1": 0.5}},
        {
            "minimum_cohort": 2,
            "robust": "median",
            "device_labels": {name: {"site": f"s{at % 3}"} for at, name in enumerate(PARTS)},
        },
        {"privacy": {"epsilon": 1000, "noise_multiplier": 0.06, "participations": 4}},
    ],
    ids=["fedavg", "momentum", "robust", "privacy"],
)
@pytest.mark.long
def test_sketched_rounds_learn_within_their_budget(settings: dict[str, Any]) -> None:
    result = run(4, update_bytes=4000, optimizer="adam", learning_rate=0.01, epochs=3, validation=(X, Y), **settings)
    assert max(row["bytes_up"] for row in result.history) <= 4000 * len(PARTS)
    assert max(row["bytes_down"] for row in result.history) <= 4000 * len(PARTS)
    assert result.history[-1]["accuracy"] > 0.6


@pytest.mark.long
def test_a_patch_that_cannot_meet_its_budget_is_reported() -> None:
    with pytest.warns(UserWarning, match="the patch exceeds its budget even at the coarsest resolution"):
        run(4, update_bytes=300, server={"name": "momentum"})


def test_custom_combine_with_update_bytes_is_rejected() -> None:
    with pytest.raises(ConfigError, match="`combine` receives whole updates"):
        run(1, combine=lambda updates: 0, update_bytes=4000)


@pytest.mark.tensorflow
@pytest.mark.filterwarnings("ignore")
def test_sketch_keeps_frozen_layers_and_learns_with_batch_norm() -> None:
    import keras

    keras.utils.set_random_seed(1)
    layers = keras.layers
    frozen = [layers.Conv2D(16, 3, trainable=False), layers.Flatten()]
    trained = [layers.Dense(128), layers.BatchNormalization(), layers.ReLU(), layers.Dense(10, "softmax")]
    model = keras.Sequential([layers.Input((8, 8, 1)), *frozen, *trained])
    before = model.get_weights()[0]
    result = run(5, model, validation=(X, Y))
    assert result.card.parameters > 70_000
    assert max(row["bytes_up"] for row in result.history) <= 40_000 * len(PARTS)
    assert result.history[-1]["accuracy"] > 0.8
    assert np.array_equal(result.to_keras(model).get_weights()[0], before)
