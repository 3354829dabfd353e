"""Covers `metrics`, `monitor` and `early_stopping` in a simulation, and what a `Run` reports."""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path
from typing import Any

import numpy as np
import pytest
from fleetfed_testing.pooled_metrics import assert_equal_to_sklearn, held_out
from fleetfed_testing.simulated_digits import DIGITS, PARTS, X, Y, run
from fleetfed_testing.small_models import with_output
from matplotlib.figure import Figure

from fleetfed import Run, partition
from fleetfed.shared.errors import ConfigError
from fleetfed.shared.model.card import Task
from fleetfed.shared.wire.metric import Metric

TEST = DIGITS.x[1200:], DIGITS.y[1200:]
ALL = ["precision", "recall", "f1", "iou", "auc", "perplexity"]


@pytest.fixture(scope="module")
def trained() -> Run:
    return run(3, epochs=5)


@pytest.mark.long
def test_fleet_and_site_metrics_equal_those_of_the_pooled_data(trained: Run) -> None:
    parts = partition(DIGITS.x[:1200], DIGITS.y[:1200], devices=8)
    sites = dict(zip(parts, ["north"] * 3 + ["south"] * 3 + ["east"] * 2, strict=True))
    labels = {device: {"site": site} for device, site in sites.items()}
    with pytest.warns(UserWarning, match="do not train: east"):
        found = run(
            1, trained, parts, metrics=ALL, holdout=0.5, minimum_cohort=3, device_labels=labels, validation=TEST
        )
    report, row = found.metrics, found.history[-1]
    assert list(report.sites) == ["north", "south"], "east is smaller than a cohort"
    for name, measured in {"": report.holdout, **report.sites}.items():
        x, y = held_out(
            (each for device, each in parts.items() if name in ("", sites[device]) and sites[device] != "east"), 0.5
        )
        assert_equal_to_sklearn(measured, y, trained.predict(x))
    assert_equal_to_sklearn(report.validation, TEST[1], found.predict(TEST[0]))
    assert report.holdout is not None
    for name in ALL:
        assert (row[name], row[f"holdout_{name}"]) == (found.evaluate(*TEST)[name], report.holdout.values[name])
    assert np.array_equal(found.confusion_matrix(), found.confusion_matrix(*TEST))
    assert set(ALL) < set(found.to_pandas())


@pytest.mark.parametrize("settings", [{}, {"privacy": {"epsilon": 1000}}])
@pytest.mark.long
def test_explicit_update_bytes_include_the_counts(settings: dict[str, Any]) -> None:
    counted = run(metrics=["recall"], update_bytes=3000, **settings)
    assert all(2800 < row["bytes_up"] / len(PARTS) <= 3000 for row in counted.history)


@pytest.mark.long
def test_metrics_add_only_count_bytes_and_do_not_change_the_model() -> None:
    without, counted = run(), run(metrics=["recall"])
    assert without.sha256 == counted.sha256
    assert counted.history[0]["bytes_up"] - without.history[0]["bytes_up"] == len(PARTS) * 8 * (3 + 100)
    assert "holdout_recall" not in without.history[0]


@pytest.mark.long
def test_validation_set_yields_a_confusion_matrix_by_default() -> None:
    found = run(validation=TEST)
    assert np.trace(found.confusion_matrix()) == round(found.history[-1]["accuracy"] * len(TEST[1]))


@pytest.mark.long
def test_the_metrics_of_the_card_are_the_default(trained: Run) -> None:
    compiled = replace(trained, card=replace(trained.card, metrics=(Metric.AUC,)))
    assert 0.5 < run(1, compiled).history[-1]["holdout_auc"] <= 1
    assert "holdout_auc" not in run(1, compiled, metrics=[]).history[-1]


@pytest.mark.long
def test_target_applies_to_the_monitored_metric(capsys: pytest.CaptureFixture[str]) -> None:
    *earlier, last = run(30, monitor="auc", target=0.8, validation=TEST, progress=True).history
    assert max(row["auc"] for row in earlier) < 0.8 <= last["auc"]
    assert last["accuracy"] < 0.8
    assert f"auc {last['auc']:.4f}" in capsys.readouterr().out


@pytest.mark.filterwarnings("ignore:round .* clips.reach")
@pytest.mark.parametrize("validation", [TEST, None])
@pytest.mark.long
def test_a_run_stops_early_and_keeps_its_best_model(validation: Any, tmp_path: Path) -> None:
    given = {"monitor": "perplexity", "early_stopping": 3, "validation": validation, "learning_rate": 0.5, "epochs": 5}
    found = run(60, **given)
    scores = [row["perplexity" if validation else "holdout_perplexity"] for row in found.history]
    assert np.argmin(scores) == len(scores) - 4 < 56
    best = found.best
    assert best.evaluate(*validation or held_out(PARTS.values(), 0.2))["perplexity"] == pytest.approx(min(scores))
    assert best.sha256 == run(len(best.history), **given).sha256
    run(len(scores) - 1, checkpoint=tmp_path / "kept", **given)
    resumed = run(60, checkpoint=tmp_path / "kept", **given)
    assert (resumed.sha256, resumed.best.sha256, resumed.metrics) == (found.sha256, best.sha256, found.metrics)


@pytest.mark.long
def test_run_without_scores_warns_and_has_no_best_model() -> None:
    with pytest.warns(UserWarning, match="no round had a usable score"):
        found = run(holdout=0, early_stopping=1)
    with pytest.warns(UserWarning, match="no round measured recall, auc"):
        run(holdout=0, metrics=["recall", "auc"])
    with pytest.raises(ConfigError, match="has no best model"):
        _ = found.best
    with pytest.raises(ConfigError, match=r"train with metrics=\['recall'\]"):
        found.confusion_matrix()


@pytest.mark.parametrize(
    ("settings", "message"),
    [
        ({"metrics": ["recal"]}, "metrics.*recall"),
        ({"monitor": "error"}, r"10 classes\) has no metric error. Use one of: accuracy, balanced_accuracy, loss"),
        ({"monitor": "f1", "target": 95}, "f1 cannot exceed 1"),
    ],
)
def test_wrong_metrics_are_rejected(settings: dict[str, Any], message: str) -> None:
    with pytest.raises(ConfigError, match=message):
        run(**settings)


@pytest.mark.parametrize("sketch", [{}, {"update_bytes": 3000}])
@pytest.mark.long
def test_dp_rounds_report_noisy_metrics_for_the_same_budget(trained: Run, sketch: dict[str, Any]) -> None:
    def private(noise: float, **given: Any) -> Run:
        privacy = {"noise_multiplier": noise, "epsilon": 1000, "participations": 1}
        return run(1, replace(trained, history=[]), [(X, Y)] * 40, privacy=privacy, **sketch, **given)

    exact = trained.evaluate(*held_out([(X, Y)], 0.2))
    (quiet,), (plain,) = private(0.03, monitor="accuracy").history, private(0.03).history
    assert (quiet["epsilon"], plain["holdout_accuracy"]) == (pytest.approx(plain["epsilon"], rel=0.02), None)
    assert 0 < abs(quiet["holdout_accuracy"] - exact["accuracy"]) < 6 * quiet["holdout_noise"] < 0.1
    assert "holdout_unconfirmed" not in quiet
    with pytest.warns(UserWarning, match="no round had a usable score"):
        noisy = private(1.0, monitor="accuracy", target=1e-9)
    assert noisy.history[0]["holdout_unconfirmed"]
    assert noisy.confusion_matrix().dtype == np.float64


@pytest.mark.long
def test_predictions_are_scaled_as_on_a_device(trained: Run) -> None:
    pixels = (255 * X[:5]).astype(np.uint8)
    assert trained.predict(pixels) == pytest.approx(trained.predict((pixels / 255).tolist()), abs=1e-5)
    with pytest.raises(ConfigError, match="predict: "):
        trained.predict(np.zeros((2, 7)))


def test_only_a_classifier_has_metrics_per_class(trained: Run) -> None:
    regression = replace(trained, card=with_output(trained.card, task=Task.REGRESSION, classes=0, class_names=()))
    with pytest.raises(ConfigError, match="has no metrics per class"):
        regression.class_metrics()


def test_plots_match_the_confusion_matrix_and_metric_values() -> None:
    found = run(metrics=["recall"], validation=TEST)
    matrix = found.plot_confusion_matrix(axes=Figure().subplots())
    assert [int(text.get_text()) for text in matrix.texts] == found.confusion_matrix().ravel().tolist()
    bars = {each.get_label(): each for each in found.plot_class_metrics(axes=Figure().subplots()).containers}
    assert list(bars["recall"].datavalues) == [row["recall"] for row in found.class_metrics().values()]
    line = found.plot(Figure().subplots(), metric="recall").lines[0]
    assert list(line.get_ydata()) == [row["recall"] for row in found.history]
    with pytest.raises(ConfigError, match="no round has measured auc"):
        found.plot(metric="auc")
