"""`simulate`: real training on a few digits."""

from __future__ import annotations

import inspect
from dataclasses import replace
from pathlib import Path
from typing import Any

import numpy as np
import pytest
from fleetfed_testing import pretrained
from fleetfed_testing.simulated_digits import DIGITS, PARTS, X, Y, run

from fleetfed.sdk.caller import DataNoteWarning, RawDataWarning
from fleetfed.sdk.data import datasets
from fleetfed.sdk.models import as_run
from fleetfed.sdk.run import Run
from fleetfed.sdk.simulation.simulate import simulate
from fleetfed.shared.data.config import DataConfig
from fleetfed.shared.errors import ConfigError


@pytest.mark.long
def test_simulation_learns_and_stops_at_the_target_accuracy() -> None:
    history = run(30, epochs=5, validation=(DIGITS.x[300:600], DIGITS.y[300:600]), target=0.6).history
    assert history[-2]["accuracy"] < 0.6 <= history[-1]["accuracy"]
    assert history[-1]["participants"] == tuple(PARTS)


@pytest.mark.long
def test_result_depends_on_seed_but_not_on_workers_order_or_pauses(tmp_path: Path) -> None:
    settings: dict[str, Any] = {"fraction": 0.7, "server": "momentum"}
    for name, (x, y) in PARTS.items():
        np.savez(tmp_path / f"{name}.npz", x=x, y=y)
    whole = run(**settings).sha256
    assert run(data=dict(reversed(PARTS.items())), workers=2, **settings).sha256 == whole
    assert run(1, run(stop=lambda _: True, **settings), **settings).sha256 == whole
    assert run(model=as_run("digits").save(tmp_path / "first.tflite"), data=tmp_path, **settings).sha256 == whole
    assert run(model=as_run("digits"), seed=2, **settings).sha256 != whole


def test_csv_columns_are_matched_by_name_and_raw_units_cause_a_warning(tmp_path: Path) -> None:
    names = np.array([*(f"p{n}" for n in range(64)), "label"])

    def write(orders: list[Any]) -> Path:
        for (name, (x, y)), order in zip(PARTS.items(), orders, strict=False):
            table = np.c_[x.reshape(len(x), -1), y][:, order]
            np.savetxt(tmp_path / f"{name}.csv", table, delimiter=",", header=",".join(names[order]), comments="")
        return tmp_path

    usual = np.arange(65)
    same = run(1, data=write([usual, usual]))
    assert run(1, data=write([usual, usual[::-1]])).sha256 == same.sha256
    assert same.card.inputs[0].columns == tuple(names[:64])
    fleet = datasets.load(
        str(tmp_path),
        datasets.PartitionConfig(devices=2),
        datasets.complete_card(as_run("digits").model, as_run("digits").card, str(tmp_path), None),
    )
    assert {each.tobytes() for each in fleet.devices[1].x} <= {each.tobytes() for each in PARTS["d-02"][0]}
    ready = as_run("digits")
    unranged = replace(ready, card=replace(ready.card, inputs=(replace(ready.card.inputs[0], range=()),)))
    with pytest.warns(UserWarning, match="looks like raw units|needs standardized data") as warned:
        run(2, unranged, [(X * 255, Y), (X, Y)], learning_rate=1e-5)
    assert [warning.category for warning in warned] == [RawDataWarning, DataNoteWarning]
    assert "it is built already. Its inputs are far from 1" in str(warned[0].message)
    assert "data of d-01: input 'x' looks like raw units" in str(warned[1].message)


@pytest.mark.long_cases
@pytest.mark.parametrize(
    ("given", "words"),
    [
        ({"epoch": 2}, "Did you mean epochs"),
        ({"epsilon": 1.0}, "privacy="),
        ({"server": "adam"}, "needs a learning rate"),
        ({"scaffold": True}, "momentum=0"),
        ({"mode": "secure", "robust": "median"}, "expected at least 3 sites, found 1"),
        ({"mode": "secure", "minimum_cohort": 7}, "minimum_cohort is 7"),
        ({"executor": {"d-01": "an endpoint's id"}}, "got str"),
        ({"data": [(X, Y)]}, "set `mode` to 'plain'"),
        ({"training_for": [{"labels": {"a": "b"}}]}, "allows it with same_work=false"),
        ({"policy": {"minimum_cohort": 6}}, "expected at least 6"),
        ({"class_weight": {0: 1, 1: 28}}, "from 1 to 28.*or class_weight=balanced.*allows it with same_work=false"),
        ({"batch_size": 0}, "`batch_size` must be an int between 1 and 4096, not 0"),
        ({"batch_size": 32.0}, "`batch_size` must be an int"),
        ({"batch_size": 7}, "cannot be set to 7, because model digits is built for"),
        ({"validation": (X, Y), "validation_data": (X, Y)}, "Pass only one"),
        ({"policy": {"same_works": False}}, "did you mean"),
        ({"executor": {}}, "no executor was given for device d-01"),
        ({"data": (X, Y)}, "partition"),
        ({"data": [(X, Y), (X[:, :3], Y)]}, "on device d-02 in round 1"),
        ({"device_labels": {"d-1": {}}}, "no device d-1"),
        ({"model": 7}, "got int"),
    ],
)
def test_invalid_simulate_arguments_raise_config_error(given: dict[str, Any], words: str) -> None:
    with pytest.raises(ConfigError, match=words):
        run(**given)


@pytest.mark.long
def test_automatically_lowered_minimum_cohort_prints_a_warning(capsys: pytest.CaptureFixture[str]) -> None:
    few = dict(list(PARTS.items())[:3])
    for data, given, warned in ((few, {}, True), (few, {"minimum_cohort": 3}, False), (PARTS, {}, False)):
        run(1, data=data, progress=True, max_steps=1, **given)
        assert ("Warning: the policy allows sums of only 3 devices" in capsys.readouterr().out) == warned


def test_the_default_holdout_is_that_of_a_device() -> None:
    assert inspect.signature(simulate).parameters["holdout"].default == DataConfig().holdout


def test_rmsprop_is_rejected_before_the_first_round_if_the_file_cannot_run_it():
    start = Run(model=pretrained.FILE, card=pretrained.CARD)
    with pytest.raises(ConfigError, match=r"cannot train with RMSprop.*Build it again"):
        simulate(start, [(pretrained.X, pretrained.Y)] * 2, 1, optimizer="rmsprop", progress=False)


def test_numpy_integer_is_a_batch_size_but_a_bool_is_not():
    data = [(np.ones((4, 8, 8, 1)), np.arange(4))] * 2
    size: Any = np.int64(16)
    assert simulate("digits", data, 1, batch_size=size, progress=False).card.batch == 16
    with pytest.raises(ConfigError, match="`batch_size` must be an int"):
        simulate("digits", data, 1, batch_size=True)
