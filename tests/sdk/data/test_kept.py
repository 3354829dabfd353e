"""A simulation reads each device's data once, within its budget, and notices a change."""

from __future__ import annotations

import pickle
from collections import Counter

import numpy as np
import pytest
from fleetfed_testing.deployed import DIGITS_INT8, digit_pictures, digits, save_pictures

import fleetfed
from fleetfed.device.training import tflite
from fleetfed.sdk.data import kept
from fleetfed.sdk.data.kept import KeptExamples
from fleetfed.shared.data import dataset
from fleetfed.shared.data.config import DataConfig

pytestmark = pytest.mark.filterwarnings("ignore")
SETTINGS = {"max_steps": 2, "workers": 1}


@pytest.fixture(scope="module")
def start():
    return fleetfed.build(DIGITS_INT8, input_range=(0, 1))


@pytest.fixture
def loads(monkeypatch):
    counts, load = Counter(), dataset.load

    def counted(config, *arguments, **options):
        counts[config.path] += 1
        return load(config, *arguments, **options)

    monkeypatch.setattr(dataset, "load", counted)
    return counts


@pytest.mark.long
def test_checks_rounds_and_ending_share_one_reading_and_one_teacher(tmp_path, start, loads, monkeypatch):
    teachers, read_teacher = [], tflite.read_teacher
    monkeypatch.setattr(tflite, "read_teacher", lambda *given: teachers.append(1) or read_teacher(*given))
    paths = [save_pictures(tmp_path / str(n), *digit_pictures(30 * n, 30 * n + 30)) for n in range(2)]
    settings = SETTINGS | {"validation": save_pictures(tmp_path / "validation", *digit_pictures(60, 90))}
    run = fleetfed.simulate(start, paths, 3, **settings)
    assert loads == dict.fromkeys([*paths, settings["validation"]], 1)
    assert len(teachers) <= 1

    monkeypatch.setattr(kept, "MAX_KEPT_BYTES", 0)
    assert fleetfed.simulate(start, paths, 3, **settings).sha256 == run.sha256
    assert loads[paths[0]] > 3


def test_file_that_changes_during_the_run_is_read_again(tmp_path, start):
    def write(count):
        x, y = digits(0, count)
        np.savez(tmp_path / "data.npz", x=x, y=y)

    write(20)
    run = fleetfed.simulate(
        start, [tmp_path / "data.npz"] * 2, 2, callbacks=[lambda _: write(30)], holdout=0, workers=1
    )
    assert [row["examples"] for row in run.history] == [40, 60]


def test_arrays_that_a_callback_changes_are_taken_as_they_are_then(start):
    x, y = digits(0, 20)
    store, arrays = KeptExamples.for_simulation(), (x, y.astype(np.int64))
    assert set(store.load(DataConfig(), start.card, arrays).y) == set(range(10))
    arrays[1][:] = 3
    assert set(store.load(DataConfig(), start.card, arrays).y) == {3}


def test_budget_keeps_the_first_sources_and_passes_to_the_next_simulation(tmp_path, monkeypatch):
    first, second = (DataConfig(path=tmp_path / f"{number}.npz") for number in range(2))
    for config in (first, second):
        np.savez(config.path, x=np.ones((100, 10), np.float32), y=np.zeros(100, np.int32))
    monkeypatch.setattr(kept, "MAX_KEPT_BYTES", 6000)
    store = KeptExamples.for_simulation()

    def is_kept(store, config):
        return store.load(config, None, None) is store.load(config, None, None)

    assert [is_kept(store, config) for config in (first, second, first)] == [True, False, True]
    assert len(pickle.dumps(store)) < 200
    assert is_kept(KeptExamples.for_simulation(), second)
    assert not is_kept(store, first)
