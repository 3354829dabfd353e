"""Fleets with the built-in sensor models: a rare fault that a few machines share, and a year of retraining."""

from __future__ import annotations

import tempfile
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Any, Final

import numpy as np
from numpy.lib.stride_tricks import sliding_window_view
from sklearn.metrics import balanced_accuracy_score

from bench.support.fedavg import Array, Examples
from bench.support.release_devices import DeviceData
from bench.support.release_events import Phase, Scenario, class_score
from bench.support.sensor_logs import DAY, HOUR, HOURLY, PUMP, VALVE_RUNS, describe
from fleetfed import Run
from fleetfed.sdk.backtest.replay import FIRST_RELEASE_ROUNDS, ROUNDS_PER_LATER_RELEASE, series_of
from fleetfed.sdk.models import as_run
from fleetfed.shared.data import dataset
from fleetfed.shared.data.config import DataConfig
from fleetfed.shared.data.fitting.machine_statistics import measure_for_classes
from fleetfed.shared.data.readings.examples import MAX_WINDOWS_PER_MACHINE, MachineExamples, choose_windows
from fleetfed.shared.data.readings.payloads import Skipped
from fleetfed.shared.data.readings.recording import READING_DTYPE, Recording
from fleetfed.shared.model.card import ModelCard
from fleetfed.shared.model.runtime.interpreter import Model

FAULT_FRACTION: Final = 0.005
HEALTHY_PUMP_ROWS: Final = 400
NORMAL_ROUNDS: Final = 10
UNWEIGHTED_ROUNDS: Final = 40
"""Without class weights, the usual 20 rounds hardly learn so rare a fault."""
WEIGHTED_TRAINING: Final = {"class_weight": "balanced", "learning_rate": 0.005}
"""A fault's window then weighs about 100 normal ones, and the default rate diverges."""
STORED_HOURS: Final = 28 * 24
LATER_HOURS: Final = 14 * 24
SEASON_STATIONS: Final = 6
_AIR: Final = HOURLY["air"][1]
_CLASSIFIER: Final = 'model = "classifier"\nclasses = ["normal", "fault"]'


@dataclass(frozen=True)
class _Machine:
    """The windows of one machine: the normal ones that it trains on, later normal ones, and those of a fault."""

    normal: Array
    later: Array
    faulty: Array


def rare_valve_fault(source: Path, seed: int, *, teachers: int, weighted: bool) -> Scenario:
    """Return ten pumps, of which ``teachers`` label a few windows of a closed valve."""
    start = _built_in(f"{_CLASSIFIER}\nperiod = 1", PUMP, seed)
    data = np.load(source / "skab.npz")
    values, faults = (np.split(data[name], np.cumsum(data["lengths"])[:-1]) for name in ("values", "anomaly"))
    machines = []
    for run in np.flatnonzero(np.char.find(data["runs"], "valve") >= 0)[list(VALVE_RUNS)]:
        first, last = np.flatnonzero(faults[run])[[0, -1]]
        parts = np.split(values[run][:last], [min(HEALTHY_PUMP_ROWS, first - start.card.window), first])
        machines.append(_Machine(*(_windows(rows, start.card) for rows in parts)))
    return _rare_fault(start, machines, seed, teachers=teachers, weighted=weighted)


def rare_offset(source: Path, seed: int, *, degrees: int, teachers: int, weighted: bool) -> Scenario:
    """Return 12 air stations, of which ``teachers`` label a few windows with a temperature that is too high."""
    start = _built_in(f"{_CLASSIFIER}\nperiod = {HOUR}", _AIR, seed)
    offset = np.array([degrees * (name == "temperature") for name in _AIR], np.float32)
    machines = []
    for values in np.load(source / "air.npz")["values"]:
        normal = _windows(values[:STORED_HOURS], start.card)
        later = _windows(values[STORED_HOURS:][:LATER_HOURS], start.card)
        machines.append(_Machine(normal, later, later + offset))
    return _rare_fault(start, machines, seed, teachers=teachers, weighted=weighted)


def seasons(source: Path, seed: int) -> Scenario:
    """Return six air stations that retrain every four weeks of a year. The score is the error on the next four."""
    start = _built_in(f'model = "forecaster"\nperiod = {HOUR}\nhorizon = 6', _AIR, seed)
    stations = np.random.default_rng(seed).permutation(np.load(source / "air.npz")["values"])[:SEASON_STATIONS]
    hours = range(STORED_HOURS, stations.shape[1], STORED_HOURS)
    stores = [[_stored(values, hour, start.card) for values in stations] for hour in hours]
    commands = {
        0: {"rounds": FIRST_RELEASE_ROUNDS},
        1: {"rounds": ROUNDS_PER_LATER_RELEASE, "repeat": STORED_HOURS * HOUR},
    }
    phases = []
    for number, later in enumerate(stores[1:]):
        test = dataset.of_machines(later, start.card)
        data = [DeviceData(examples, DataConfig()) for examples in stores[number]]
        phases.append(Phase(data, commands.get(number), partial(_error, test.batch(np.arange(len(test))))))
    return Scenario(start, phases)


def _built_in(head: str, ranges: dict[str, tuple[int, int]], seed: int) -> Run:
    with tempfile.TemporaryDirectory() as directory:
        return as_run(describe(Path(directory), head, ranges), seed=seed)


def _windows(rows: Array, card: ModelCard) -> Array:
    """Return the windows without a gap, of shape (n, window, channels)."""
    windows = sliding_window_view(rows, card.window, axis=0).swapaxes(1, 2)
    return np.ascontiguousarray(windows[np.isfinite(windows).all(axis=(1, 2))])


def _labeled(normal: Array, faulty: Array) -> Examples:
    return np.concatenate([normal, faulty]), np.repeat(np.arange(2, dtype=np.int32), [len(normal), len(faulty)])


def _rare_fault(start: Run, machines: list[_Machine], seed: int, *, teachers: int, weighted: bool) -> Scenario:
    """Return a run on normal windows, and one with the fault. The score is the mean recall on the other machines."""
    rng = np.random.default_rng(seed)
    fault_windows = round(FAULT_FRACTION * sum(len(machine.normal) for machine in machines) / teachers)
    before = [DeviceData(_labeled(machine.normal, machine.faulty[:0]), DataConfig()) for machine in machines]
    after = list(before)
    for number, machine in enumerate(machines[:teachers]):
        faulty = rng.permutation(machine.faulty)[:fault_windows]
        after[number] = DeviceData(_labeled(machine.normal, faulty), DataConfig())

    test_normal = []
    test_faulty = []
    for machine in machines[teachers:]:
        statistics = measure_for_classes(machine.normal, series_of(start.card))
        test_normal.append(statistics.standardize(machine.later))
        test_faulty.append(statistics.standardize(machine.faulty))
    test = _labeled(np.concatenate(test_normal), np.concatenate(test_faulty))
    score = partial(class_score, balanced_accuracy_score, test)
    settings: dict[str, Any] = {"rounds": UNWEIGHTED_ROUNDS}
    if weighted:
        settings = {"rounds": FIRST_RELEASE_ROUNDS, "training": WEIGHTED_TRAINING}
    return Scenario(start, [Phase(before, {"rounds": NORMAL_ROUNDS}, score), Phase(after, settings, score)])


def _stored(values: Array, hour: int, card: ModelCard) -> MachineExamples:
    """Return the windows that a device chooses from the four weeks before an hour of the year."""
    hours = np.arange(hour - STORED_HOURS, hour)
    readings = {}
    for name, column in zip(_AIR, values[hours].T, strict=True):
        channel = np.zeros(len(hours), READING_DTYPE)
        channel["time"] = DAY + HOUR * hours
        channel["value"] = column
        readings[name] = channel[np.isfinite(column)]
    return choose_windows(Recording(readings), card, MAX_WINDOWS_PER_MACHINE, Skipped())


def _error(test: Examples, model: Model) -> float:
    x, y = test
    return model.evaluate(x, y, chunk=len(x)).score_sum / len(x)
