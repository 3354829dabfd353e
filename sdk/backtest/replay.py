"""Train a simulated fleet on what its machines had recorded at each release, and replay the time until the next."""

from __future__ import annotations

import itertools
import warnings
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager, nullcontext
from dataclasses import dataclass, field, replace
from logging import ERROR, getLogger
from typing import Any, Final

import numpy as np

from fleetfed.device.sensors import monitor
from fleetfed.device.training.anomaly import FEWEST_EXAMPLES
from fleetfed.device.training.written_back import open_as_application
from fleetfed.sdk.backtest import timeline
from fleetfed.sdk.backtest.playback import MachineLog, ReplayedMachine
from fleetfed.sdk.run import Run
from fleetfed.sdk.simulation.simulate import simulate
from fleetfed.shared.data.config import DataConfig
from fleetfed.shared.data.readings.recording import Recording
from fleetfed.shared.errors import ConfigError
from fleetfed.shared.model.arrays import Array
from fleetfed.shared.model.card import ModelCard, Scaling
from fleetfed.shared.model.series import ANOMALY_MARGIN, ENOUGH_WINDOWS, Series

FIRST_ROUNDS: Final = 20
RENEWAL_ROUNDS: Final = 3
DETECTOR: Final = "detector"
BASELINE: Final = "z-scores"


@dataclass(frozen=True, slots=True, kw_only=True)
class Options:
    """How to replay.

    Attributes:
        learn, renew: as for `timeline.plan`.
        margin, data: the devices' ``release.anomaly_margin``, and their ``[data]`` table.
        seed: as for `simulate`.
        baseline: whether z-scores are replayed too.
    """

    learn: float = 0.0
    renew: float = timeline.WEEK
    margin: float = ANOMALY_MARGIN
    data: DataConfig = field(default_factory=DataConfig)
    seed: int = 1
    baseline: bool = True


@dataclass(frozen=True, slots=True, kw_only=True, eq=False)
class Backtest:
    """The outcome of a replay.

    Attributes:
        run: the last model.
        logs: each machine's log.
        results: for `DETECTOR` and `BASELINE`, each machine's array of `RESULT`.
        calibrations: each machine's last ``anomaly`` entry under the detector. It is empty if there is none.
        notes: what the replay has assumed, as sentences.
        warnings: machines that were left out, and what the training has reported.
    """

    run: Run
    logs: dict[str, MachineLog]
    results: dict[str, dict[str, Array]]
    calibrations: dict[str, Mapping[str, Any]]
    notes: list[str]
    warnings: list[str]


class _NoModel:
    """Always answers the machine's mean, so its errors are z-scores."""

    def __init__(self, card: ModelCard) -> None:
        self.card = replace(card, inputs=(replace(card.inputs[0], scaling=Scaling.DEVICE, mean=(), std=()),))

    def infer(self, x: Array, *, chunk: int = 0) -> Array:
        return np.zeros_like(x)


def series_of(card: ModelCard) -> Series:
    """Return the channels of a model. Raise `ConfigError` if it cannot be replayed."""
    if card.series is None or not card.is_detector:
        raise ConfigError(
            f'model {card.name} is not a detector of channels. Pass a description with model = "detector"'
        )
    return card.series


def replay(
    start: Run,
    recordings: Mapping[str, Recording],
    options: Options,
    progress: Callable[[float], object] = lambda _: None,
) -> Backtest:
    """Replay the logs of some machines, each as one device of a fleet.

    Args:
        start: the detector, usually untrained.
        recordings: the readings and labels of each machine.
        options: how to replay.
        progress: called with the finished share of the work.

    Raises:
        ConfigError: the model is not a detector, or no machine has enough complete windows.
    """
    series = series_of(start.card)
    logs, problems = _usable_logs(recordings, series)
    spans = {name: log.span for name, log in logs.items()}
    times = timeline.plan(spans, series.period, start.card.input_shape[0], options.learn, options.renew)
    no_model = _NoModel(start.card)
    fleets = {DETECTOR: _machines(logs, start.card, times, options)}
    if options.baseline:
        fleets[BASELINE] = _machines(logs, no_model.card, times, options)
    on_rows = _counter(len(fleets) * _count_rows(logs, times, times.releases[0], times.end), progress)

    run, version = start, 0
    for since, before in itertools.pairwise([*times.releases, times.end]):
        if not _count_rows(logs, times, since, before):
            continue
        windows = [each.examples(times.starts[name] + since).x for name, each in fleets[DETECTOR].items()]
        windows = [each for each in windows if len(each) >= FEWEST_EXAMPLES]
        if windows:
            run = _train(run, windows, RENEWAL_ROUNDS if version else FIRST_ROUNDS, options, problems)
            version += 1
        for kind, machines in fleets.items():
            opened = open_as_application(run.model, run.card) if kind == DETECTOR else nullcontext(no_model)
            with opened as model, _without_advice():
                for name, machine in machines.items():
                    origin = times.starts[name]
                    machine.serve(model if version else None, version, origin + since, origin + before, on_rows)

    results = {kind: {name: each.results() for name, each in machines.items()} for kind, machines in fleets.items()}
    return Backtest(
        run=run,
        logs=logs,
        results=results,
        calibrations={name: each.entry.get("anomaly") or {} for name, each in fleets[DETECTOR].items()},
        notes=times.describe(),
        warnings=list(dict.fromkeys(problems + _check_scored(results[DETECTOR]))),
    )


def _usable_logs(recordings: Mapping[str, Recording], series: Series) -> tuple[dict[str, MachineLog], list[str]]:
    logs, problems = {}, []
    for name, recording in recordings.items():
        try:
            logs[name] = MachineLog(name, recording, series)
        except ConfigError as error:
            problems.append(f"{error}, so it is left out")
            continue
        for channel in series.channels:
            values, (low, high) = recording.readings[channel.name]["value"], channel.range
            if count := np.count_nonzero((values < low) | (values > high)):
                outside = f"{count} readings of {channel.name} of {name} are outside {low:g} to {high:g}"
                problems.append(f"{outside}, and count as missing. If they are real, widen the description's range")
    if not logs:
        reason = problems[0] if problems else "the logs have no readings"
        raise ConfigError(f"no machine has all channels: {reason}. Choose channels with --channel, or correct --model")
    return logs, problems


def _machines(
    logs: Mapping[str, MachineLog], card: ModelCard, times: timeline.Timeline, options: Options
) -> dict[str, ReplayedMachine]:
    machines = {}
    for name, log in logs.items():
        start = times.starts[name] + times.releases[0]
        machines[name] = ReplayedMachine(log, card, options.data, options.margin, start)
    return machines


def _count_rows(logs: Mapping[str, MachineLog], times: timeline.Timeline, since: float, before: float) -> int:
    return sum(len(logs[name].rows_between(origin + since, origin + before)) for name, origin in times.starts.items())


def _counter(total: int, progress: Callable[[float], object]) -> Callable[[int], None]:
    done = 0

    def on_rows(count: int) -> None:
        nonlocal done
        done += count
        progress(done / total)

    return on_rows


def _train(run: Run, windows: list[Array], rounds: int, options: Options, problems: list[str]) -> Run:
    """Run some rounds with default settings, and add their warnings to ``problems``."""
    alone: dict[str, Any] = {"mode": "plain"} if len(windows) == 1 else {}
    data = [(each, None) for each in windows]
    with warnings.catch_warnings(record=True) as caught:
        warnings.simplefilter("always", UserWarning)
        # Windows with far values show up as alarms anyway.
        warnings.filterwarnings("ignore", "data of .*: skipped")
        run = simulate(run, data, rounds, holdout=options.data.holdout, seed=options.seed, progress=False, **alone)
    problems += (str(each.message) for each in caught)
    return run


@contextmanager
def _without_advice() -> Iterator[None]:
    """Drop the monitor's advice to label a running alarm, which cannot apply to the past."""
    log = getLogger(monitor.__name__)
    level = log.level
    log.setLevel(ERROR)
    try:
        yield
    finally:
        log.setLevel(level)


def _check_scored(results: Mapping[str, Array]) -> list[str]:
    """Return a warning about machines without any score. Raise `ConfigError` if that is all of them."""
    unscored = [name for name, each in results.items() if np.isnan(each["score"]).all()]
    reason = (
        f"That needs {ENOUGH_WINDOWS} earlier windows without a gap, a stuck sensor or a labeled fault, within "
        "data.sensors.keep_days. Check --label-column, leave out rare channels with --channel, or raise `max_gap`"
    )
    if len(unscored) == len(results):
        raise ConfigError(f"no window got a score. {reason}")
    return [f"no window of {', '.join(unscored)} got a score. {reason}"] if unscored else []
