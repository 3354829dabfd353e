"""Train a simulated fleet on what its machines had recorded at each release, and replay the time until the next."""

from __future__ import annotations

import itertools
import warnings
from collections import Counter
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from dataclasses import dataclass, field
from logging import ERROR, getLogger
from typing import Any, Final, cast

import numpy as np

from fleetfed.device.sensors import monitor
from fleetfed.device.training.anomaly import MIN_THRESHOLD_EXAMPLES
from fleetfed.device.training.calibrate import InferenceModel
from fleetfed.device.training.written_back import open_as_application
from fleetfed.sdk.backtest import timeline
from fleetfed.sdk.backtest.playback import MachineLog, ReplayedMachine, class_names, has_alarms, is_answered
from fleetfed.sdk.caller import DataNoteWarning, PoorResultWarning
from fleetfed.sdk.run import Run
from fleetfed.sdk.simulation.simulate import simulate
from fleetfed.shared.data import dataset
from fleetfed.shared.data.config import DataConfig
from fleetfed.shared.data.names import first_names
from fleetfed.shared.data.readings.examples import MachineExamples
from fleetfed.shared.data.readings.recording import Recording
from fleetfed.shared.data.sensor_config import MAX_MACHINES_PER_DEVICE
from fleetfed.shared.errors import ConfigError
from fleetfed.shared.model.arrays import Array
from fleetfed.shared.model.card import ModelCard
from fleetfed.shared.model.series import DEFAULT_ANOMALY_MARGIN_FACTOR, MIN_NORMAL_WINDOWS, Series

FIRST_RELEASE_ROUNDS: Final = 20
ROUNDS_PER_LATER_RELEASE: Final = 3
FLEET: Final = "fleet"
ALONE: Final = "alone"


@dataclass(frozen=True, slots=True, kw_only=True)
class Options:
    """How to replay.

    Attributes:
        learn, renew: as for `timeline.plan`.
        margin: the devices' ``release.anomaly_margin``.
        data: the devices' ``[data]`` table.
        seed: as for `simulate`.
        alone: whether to also replay each machine with a model trained only on its own data, if there are several.
            The built-in detector is always alone.
    """

    learn: float = 0.0
    renew: float = timeline.WEEK_SECONDS
    margin: float = DEFAULT_ANOMALY_MARGIN_FACTOR
    data: DataConfig = field(default_factory=DataConfig)
    seed: int = 1
    alone: bool = True


@dataclass(frozen=True, slots=True, kw_only=True, eq=False)
class Backtest:
    """The outcome of a replay.

    Attributes:
        run: the fleet's last model.
        logs: each machine's log.
        results: each machine's array of `result_dtype`, under `FLEET` and, if replayed, `ALONE`.
        times: when the fleet trained.
        taught: for each class index, the largest number of machines that trained on that class for one release.
        calibrations: each machine's last ``anomaly`` calibration with the fleet's model; empty if it has none.
        warnings: messages about machines that were left out, and warnings from training.
    """

    run: Run
    logs: dict[str, MachineLog]
    results: dict[str, dict[str, Array]]
    times: timeline.Timeline
    taught: Counter[int]
    calibrations: dict[str, Mapping[str, Any]]
    warnings: list[str]


def series_of(card: ModelCard) -> Series:
    """Return the channels of a model. Raise `ConfigError` if it cannot be replayed."""
    if card.series is None:
        raise ConfigError(f"model {card.name} describes no channels. Pass a description (docs/how-to/sensors.md)")
    return card.series


def replay(
    start: Run,
    recordings: Mapping[str, Recording],
    options: Options,
    progress: Callable[[float], object] = lambda _: None,
) -> Backtest:
    """Replay the logs of some machines, each as one device of a fleet.

    Args:
        start: the model, usually untrained.
        recordings: the readings and labels of each machine.
        options: how to replay.
        progress: called with the finished share of the work.

    Raises:
        ConfigError: the model describes no channels, or no machine has enough complete windows.
    """
    card = start.card
    series = series_of(start.card)
    logs, problems = _usable_logs(recordings, series, options.data)
    problems += _check_capacity(logs) + _check_period(logs)
    spans = {name: log.span for name, log in logs.items()}
    window_rows = card.window + series.horizon
    min_rows = window_rows + (MIN_NORMAL_WINDOWS if has_alarms(card) else MIN_THRESHOLD_EXAMPLES)
    if options.data.holdout and not card.is_local_detector:
        min_rows = max(min_rows, 2 * window_rows)
    times = timeline.plan(spans, series.period, card.window, options.learn, options.renew, min_rows=min_rows)
    has_alone = options.alone and len(logs) > 1 and not card.is_local_detector
    row_count = _count_rows(logs, times, times.releases[0], times.end)
    on_rows = _counter((1 + has_alone) * row_count, progress)

    fleet = _Fleet(start, logs, times, options)
    results = {FLEET: fleet.replay(on_rows)}
    problems += fleet.warnings + _check_answered(results[FLEET], card)
    if has_alone:
        results[ALONE] = {}
        for name, log in logs.items():
            results[ALONE] |= _Fleet(start, {name: log}, times, options).replay(on_rows)
    return Backtest(
        run=fleet.run,
        logs=logs,
        results=results,
        times=times,
        taught=fleet.taught,
        calibrations={name: machine.entry.get("anomaly") or {} for name, machine in fleet.machines.items()},
        warnings=list(dict.fromkeys(problems)),
    )


class _Fleet:
    """Machines that share one model.

    Attributes:
        run, taught, warnings: as in `Backtest`.
        machines: the machines by name.
    """

    def __init__(self, start: Run, logs: Mapping[str, MachineLog], times: timeline.Timeline, options: Options) -> None:
        self._logs = logs
        self._times = times
        self._options = options
        self._version = 1 if start.card.is_local_detector else 0
        self.run = start
        self.taught = Counter[int]()
        self.warnings: list[str] = []
        self.machines = {}
        for name, log in logs.items():
            first = times.starts[name] + times.releases[0]
            self.machines[name] = ReplayedMachine(log, start.card, options.data, options.margin, first)

    def replay(self, on_rows: Callable[[int], object]) -> dict[str, Array]:
        """Return each machine's results."""
        times = self._times
        for since, before in itertools.pairwise([*times.releases, times.end]):
            if not _count_rows(self._logs, times, since, before):
                continue
            if not self.run.card.is_local_detector:
                self._train(since)
            with open_as_application(self.run.model, self.run.card) as model:
                self._serve(model if self._version else None, since, before, on_rows)
        return {name: machine.results() for name, machine in self.machines.items()}

    def _serve(
        self, model: InferenceModel | None, since: float, before: float, on_rows: Callable[[int], object]
    ) -> None:
        with _without_advice():
            for name, machine in self.machines.items():
                origin = self._times.starts[name]
                machine.serve(model, self._version, origin + since, origin + before, on_rows)

    def _train(self, since: float) -> None:
        """Train with default settings. The first release, and any release with a new class, gets more rounds."""
        stored = (machine.examples(self._times.starts[name] + since) for name, machine in self.machines.items())
        examples = [machine_examples for machine_examples in stored if self._can_train(machine_examples)]
        if not examples:
            return
        taught = Counter[int]()
        if self.run.card.classes:
            taught.update(number for machine_examples in examples for number in set(machine_examples.y.tolist()))
        is_new = not self._version or taught.keys() - self.taught.keys()
        rounds = FIRST_RELEASE_ROUNDS if is_new else ROUNDS_PER_LATER_RELEASE
        settings: dict[str, Any] = {"holdout": self._options.data.holdout, "seed": self._options.seed}
        if len(examples) == 1:
            settings["mode"] = "plain"
        with warnings.catch_warnings(record=True) as caught:
            warnings.simplefilter("always", UserWarning)
            # The notes concern windows that the replay has cut itself, and outlying ones show up as alarms anyway.
            # The replay is also a better test of the model than the simulation's checks.
            warnings.simplefilter("ignore", DataNoteWarning)
            warnings.simplefilter("ignore", PoorResultWarning)
            self.run = simulate(self.run, cast(Any, examples), rounds, progress=False, **settings)
        self.warnings += (str(warning.message) for warning in caught)
        self.taught |= taught
        self._version += 1

    def _can_train(self, examples: MachineExamples) -> bool:
        """Return whether a device with these windows would be ready."""
        if len(examples.x) < MIN_THRESHOLD_EXAMPLES:
            return False
        return not self._options.data.holdout or dataset.can_hold_out(dataset.of_machines([examples], self.run.card))


def _usable_logs(
    recordings: Mapping[str, Recording], series: Series, config: DataConfig
) -> tuple[dict[str, MachineLog], list[str]]:
    logs = {}
    problems = []
    for name, recording in recordings.items():
        try:
            logs[name] = MachineLog(name, recording, series, config)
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


def _check_capacity(logs: Mapping[str, MachineLog]) -> list[str]:
    """Return a warning if one device could not store all machines. The replay gives each its own device."""
    log = next(iter(logs.values()))
    if len(logs) > MAX_MACHINES_PER_DEVICE:
        return [
            f"one device serves at most {MAX_MACHINES_PER_DEVICE} of these {len(logs)} machines. Use several devices"
        ]
    seconds = log.capacity_seconds / len(logs)
    if len(logs) == 1 or seconds >= log.keep_seconds:
        return []
    return [
        f"one device for all {len(logs)} machines has room for {timeline.format_duration(seconds)} of each, and would "
        "thin older readings. The replay gives each machine its own device. Raise data.max_mib or the period"
    ]


def _check_period(logs: Mapping[str, MachineLog]) -> list[str]:
    """Return a warning if most readings are dropped, because a row takes only the last one of its period."""
    total = used = 0
    for log in logs.values():
        for readings in log.recording.readings.values():
            total += len(readings)
            used += int(np.count_nonzero(np.diff(np.ceil(readings["time"] / log.series.period), prepend=-np.inf)))
    if 2 * used >= total:
        return []
    return [
        f"only {used:,} of {total:,} readings are used, because the logs are faster than the period. Shorten it, or "
        "average the readings first. For vibration, see examples/vibration.md"
    ]


def _count_rows(logs: Mapping[str, MachineLog], times: timeline.Timeline, since: float, before: float) -> int:
    starts = times.starts
    return sum(len(log.rows_between(starts[name] + since, starts[name] + before)) for name, log in logs.items())


def _counter(total: int, progress: Callable[[float], object]) -> Callable[[int], None]:
    rows_done = 0

    def on_rows(count: int) -> None:
        nonlocal rows_done
        rows_done += count
        progress(rows_done / total)

    return on_rows


@contextmanager
def _without_advice() -> Iterator[None]:
    """Suppress the monitor's warning about alarms that were learned as normal. The report already marks them."""
    log = getLogger(monitor.__name__)
    level = log.level
    log.setLevel(ERROR)
    try:
        yield
    finally:
        log.setLevel(level)


def _check_answered(results: Mapping[str, Array], card: ModelCard) -> list[str]:
    """Return a warning about machines without any output. Raise `ConfigError` if no machine has one."""
    silent = [name for name, machine_results in results.items() if not is_answered(machine_results).any()]
    needs = "earlier windows without a gap or a stuck sensor"
    if has_alarms(card):
        needs = f"{MIN_NORMAL_WINDOWS} earlier windows without a gap, a stuck sensor or a labeled fault"
    if card.classes:
        needs += f", and a machine with the labels {first_names(class_names(card))}"
    reason = (
        f"That needs {needs}, within data.sensors.keep_days. Check --label-column and --learn, leave out rare "
        "channels, or raise `max_gap`"
    )
    if len(silent) == len(results):
        raise ConfigError(f"no window got a result. {reason}")
    return [f"no window of {', '.join(silent)} got a result. {reason}"] if silent else []
