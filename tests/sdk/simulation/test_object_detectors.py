"""Covers the scores of an object detector in a simulation, and the memory that they take."""

import re
import tracemalloc
from unittest import mock

import pytest
from fleetfed_testing.object_detectors import FAMILIES, model, squares

import fleetfed
from fleetfed.cloud_coordinator.coordinator.training.evaluate import Evaluator, validate
from fleetfed.sdk.run import Run
from fleetfed.shared.data import dataset
from fleetfed.shared.data.config import DataConfig
from fleetfed.shared.errors import ConfigError
from fleetfed.shared.model.runtime.interpreter import Model
from fleetfed.shared.training import features

pytestmark = pytest.mark.filterwarnings("ignore:.*classes that are not trained", "ignore:.*has learned little")

TEST = squares(30, seed=9)


def simulated(family: str = "ssd", rounds: int = 3, **options) -> Run:
    start = Run(model=model(family).data, card=model(family).card)
    return fleetfed.simulate(
        start, [squares(40, seed) for seed in range(2)], rounds, workers=1, learning_rate=0.05, **options
    )


@pytest.mark.parametrize("family", FAMILIES)
@pytest.mark.long
def test_validation_set_gives_the_scores_of_the_trained_classes(family: str, capsys) -> None:
    run = simulated(family, validation=TEST)
    scores = run.evaluate(*TEST)
    assert scores == pytest.approx(
        {name: run.history[-1][name] for name in ("loss", "f1", "ap50", "precision", "recall")}
    )
    assert scores["ap50"] > 0.8
    printed = capsys.readouterr().out
    assert f"ap50 {scores['ap50']:.4f}" in printed
    before, after = re.findall(r"f1: original (\S+), result (\S+)", printed.splitlines()[-1])[0]
    assert float(before) < float(after) == pytest.approx(scores["f1"], abs=0.05)
    assert list(run.class_metrics()) == list(run.metrics.class_names) == ["red", "blue"]
    assert ", f1 " in repr(run)


def test_rounds_score_held_out_pictures_without_running_the_base_again() -> None:
    # Building the model runs the base too, unless an earlier test has cached it.
    model("ssd")
    with mock.patch.object(Model, "features", autospec=True, side_effect=Model.features) as base:
        first, _, last = simulated().history
    # The final comparison with the initial model runs the base once more on the 14 held-out pictures.
    assert sum(len(call.args[1]) for call in base.call_args_list) == 80 + 14
    assert all(last[f"holdout_{name}"] > first[f"holdout_{name}"] for name in ("f1", "ap50", "precision", "recall"))


@pytest.mark.long
def test_comparison_of_an_object_detector_has_ap50_in_each_row() -> None:
    comparison = simulated(rounds=1).compare(progress=False)
    assert all("ap50" in row.metrics for row in comparison.rows.values())
    assert "ap50" in str(comparison)


@pytest.mark.long
def test_more_layers_are_suggested_only_if_little_was_learned(recwarn) -> None:
    simulated(rounds=5)
    assert not [warning for warning in recwarn if "--last-layers" in str(warning.message)]
    with pytest.warns(UserWarning, match="learned little.*--last-layers 2"):
        simulated(rounds=1, max_steps=1)


def test_metric_that_devices_would_count_is_rejected() -> None:
    with pytest.raises(ConfigError, match="report only f1 and loss"):
        simulated(monitor="recall")


def test_features_that_outgrow_their_cache_give_the_same_run() -> None:
    cached = simulated(rounds=1, validation=TEST)
    with mock.patch("fleetfed.shared.training.feature_store.FeatureStore.free_bytes", return_value=0):
        uncached = simulated(rounds=1, validation=TEST)
    assert (uncached.sha256, uncached.metrics) == (cached.sha256, cached.metrics)


@pytest.mark.long
def test_memory_of_a_validation_does_not_grow_by_the_features_that_outgrow_their_cache(monkeypatch) -> None:
    monkeypatch.setattr(features, "_MAX_MEMORY_STORE_BYTES", 20_000)
    monkeypatch.setattr(features, "_MAX_READ_CACHE_BYTES", 0)
    built = model()

    def peak(pictures: int) -> int:
        evaluator = Evaluator(DataConfig(), arrays=dataset.load(DataConfig(), built.card, arrays=squares(pictures)))
        tracemalloc.start()
        try:
            validate(evaluator, built.data, built.card)
            return tracemalloc.get_traced_memory()[1]
        finally:
            tracemalloc.stop()

    assert built.card.features is not None
    few, many = peak(64), peak(320)
    assert (many - few) / 256 < 4 * built.card.features.size / 2
