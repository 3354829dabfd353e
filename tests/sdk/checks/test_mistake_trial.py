"""`simulate`, `quickstart` and `model check` find the mistakes at which a device would stop."""

from __future__ import annotations

import re

import numpy as np
import pytest
from fleetfed_testing.command_line import call
from fleetfed_testing.linear_models import class_examples, classifier, regression, regression_examples

import fleetfed
from fleetfed.sdk.run import Run
from fleetfed.shared.errors import ConfigError

X, Y = class_examples()
SWAPPED = np.array([0, 3, 2, 1, 4])[Y]

pytestmark = pytest.mark.filterwarnings("ignore:the last version is worse")


def run_of(built) -> Run:
    return Run(model=built.data, card=built.card)


def simulate(model, data, **options) -> Run:
    return fleetfed.simulate(model, data, 1, workers=1, progress=False, **options)


@pytest.mark.long
def test_simulation_names_the_device_and_the_correction_unless_that_is_allowed() -> None:
    data = {"good": (X, Y), "bad": (X, SWAPPED)}
    with pytest.raises(ConfigError, match=r"on device bad, .*labels 1 and 3.*allow_low_score"):
        simulate(run_of(classifier()), data)
    assert simulate(run_of(classifier()), data, allow_low_score=True).history


@pytest.mark.long_cases
@pytest.mark.parametrize(
    ("x", "y", "finding"),
    [(X * 100, Y, "divided by about 100"), (X, SWAPPED, r"labels 1 and 3.* on device d-\d+, labeled")],
    ids=["unit", "labels"],
)
def test_devices_with_few_examples_are_checked_together(x, y, finding) -> None:
    with pytest.raises(ConfigError, match=f"on all devices together, .*{finding}"):
        simulate(run_of(classifier()), [(x[start::20], y[start::20]) for start in range(20)])


@pytest.mark.long
@pytest.mark.filterwarnings("ignore:.*the step was scaled down")
def test_trusted_devices_are_not_pooled(tmp_path) -> None:
    np.savez(tmp_path / "swapped.npz", x=X, y=SWAPPED)
    trusted = {"path": tmp_path / "swapped.npz", "trusted": True}
    assert simulate(run_of(classifier()), [(X[:20], Y[:20]), (X[20:40], Y[20:40]), trusted]).history


def test_continued_run_is_checked_only_if_it_fits() -> None:
    run = simulate(run_of(classifier()), [(X, Y)] * 2)
    with pytest.raises(ConfigError, match="divided by about 100"):
        simulate(run, [(X, Y), (X * 100, Y)])
    run.history[-1]["balanced_accuracy"] = 0.5
    assert len(simulate(run, [(X, Y), (X, SWAPPED)]).history) == 2


@pytest.mark.long
def test_regression_is_checked_except_on_a_device_with_trusted_data(tmp_path) -> None:
    x, y = regression_examples()
    np.savez(tmp_path / "small.npz", x=x / 100, y=y)
    table = {"path": tmp_path / "small.npz"}
    with pytest.raises(ConfigError, match="wrong unit"):
        simulate(run_of(regression()), [(x, y), table])
    assert simulate(run_of(regression()), [(x, y), table | {"trusted": True}]).history


@pytest.mark.parametrize("command", ["model check MODEL --data", "simulate MODEL", "quickstart MODEL --no-pooling"])
@pytest.mark.long
def test_command_stops_before_training(command, tmp_path, capsys, monkeypatch) -> None:
    monkeypatch.chdir(tmp_path)
    (tmp_path / "data").mkdir()
    for name in ("a", "b", "c", "d", "e"):
        np.savez(tmp_path / "data" / f"{name}.npz", x=X, y=SWAPPED if name == "d" else Y)
    built = classifier()
    (tmp_path / "linear.tflite").write_bytes(built.data)
    (tmp_path / "linear.card").write_bytes(built.card.encode())
    code, said = call(capsys, *command.replace("MODEL", "linear.tflite").split(), "data")
    assert code == 2
    assert re.search("on device d, .*labels 1 and 3", said["detail"])
    assert not (tmp_path / "fleet").exists()
