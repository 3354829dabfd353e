"""Train each baseline on as many examples as a run, and measure them all on the same examples."""

from __future__ import annotations

import math
import tempfile
from collections import deque
from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import replace
from pathlib import Path
from typing import Final, TypeVar

import numpy as np

from fleetfed.cloud_coordinator.coordinator.config import OptimizerName
from fleetfed.device.training.trainer import Floats
from fleetfed.sdk.comparison import baselines
from fleetfed.sdk.comparison.baselines import ALONE_LABEL, CENTRAL_LABEL, FEDAVG_LABEL, Stage
from fleetfed.sdk.comparison.devices import Devices
from fleetfed.sdk.comparison.experiment import Experiment, Round, Row
from fleetfed.sdk.comparison.result import Comparison, Result
from fleetfed.sdk.comparison.scoring import Evaluate, Scorer, make_scorer
from fleetfed.sdk.data.sources import Data
from fleetfed.shared.errors import ConfigError, RejectReason
from fleetfed.shared.model.card import ModelCard
from fleetfed.shared.model.table import read_weights
from fleetfed.shared.wire.messages import Training
from fleetfed.shared.wire.metric import Score, missed_baselines

RUN_LABEL: Final = "FleetFed"
INITIAL_MODEL_LABEL: Final = "initial model"
_MAX_DEVICES_TRAINED_ALONE: Final = 50
"""A limit is needed, because evaluating each device's model on all devices' examples takes quadratic time."""
_PROGRESS_BAR_COLUMNS: Final = 30
_T = TypeVar("_T")

Progress = Callable[[str, int, int], object]
"""Receives a baseline's name, its number of finished steps (0 at the start), and its total number of steps."""


def print_bar(name: str, finished_steps: int, total: int) -> None:
    """Print a progress bar. It only appends, so it works in terminals, notebooks and logs."""
    text = (
        "#" * (_PROGRESS_BAR_COLUMNS * finished_steps // total - _PROGRESS_BAR_COLUMNS * (finished_steps - 1) // total)
        if finished_steps
        else f"{name:<18}["
    )
    print(text, end="]\n" if finished_steps == total else "", flush=True)


def compare(
    experiment: Experiment,
    model: bytes,
    history: Sequence[Row],
    *,
    validation: Data | Evaluate | None = None,
    progress: Progress,
) -> Comparison:
    """Compare the run that ended with this model file and history. `Run.compare` has the details."""
    if not (rows := experiment.rows(history)):
        raise ConfigError("cannot compare the run: no round made a version. See `reason` in its history")
    with tempfile.TemporaryDirectory(prefix="fleetfed-") as directory:
        devices = Devices(experiment, Path(directory))
        scorer, examples = make_scorer(devices, validation)
        trials = _Trials(devices, [experiment.round_of(row, history) for row in rows], scorer, progress)
        results = {RUN_LABEL: trials.run(model, rows, use_history=validation is None), FEDAVG_LABEL: trials.fedavg()}
        if experiment.trainer is None:
            results[CENTRAL_LABEL] = trials.central()
        else:
            trials.notes.append("Central training is omitted, because a custom trainer belongs to one device.")
        results |= {ALONE_LABEL: trials.alone(), INITIAL_MODEL_LABEL: trials.initial}
    score = Score.of(results[RUN_LABEL].metrics)
    if score is not None and score.baseline is not None:
        trivial_name = _trivial_baseline_name(experiment.initial.card)
        results[trivial_name] = Result(metrics={score.metric.value: score.baseline})
        if missed_baselines(results[RUN_LABEL].metrics):
            trials.notes.append(f"The run's model does not beat the {trivial_name}.")
    if score is not None and score.in_percent:
        trials.notes.append("Errors are in percent of each channel's range.")
    title = f"After {len(rows)} round{'s' * (len(rows) > 1)}, on {examples}"
    return Comparison(rows=results, metric=trials.metric, title=title, notes=tuple(trials.notes))


def _trivial_baseline_name(card: ModelCard) -> str:
    if card.classes:
        return "most frequent class"
    return "last value" if card.output.forecasts else "mean"


class _Trials:
    """Computes a comparison's rows. Call `fedavg` first: it sets how many examples `central` and `alone` train on."""

    def __init__(self, devices: Devices, rounds: Sequence[Round], scorer: Scorer, progress: Progress) -> None:
        self._devices = devices
        self._rounds = rounds
        self._scorer = scorer
        self._progress = progress
        self._experiment = devices.experiment
        self._card = devices.experiment.initial.card
        self._participants = sorted({name for round_ in rounds for name in round_.participants})
        self._examples_seen: dict[int, dict[str, int]] = {}
        self.notes: list[str] = []
        self.initial = self._measure(self._experiment.initial.weights)
        preferred = (self._experiment.config.monitor, self._card.metric, *self.initial.metrics)
        self.metric = str(next(name for name in preferred if name in self.initial.metrics))

    def run(self, model: bytes, rows: Sequence[Row], *, use_history: bool) -> Result:
        """Measure the run's last version. With ``use_history``, earlier versions get their scores from the history."""
        earlier = []
        for score in self._earlier_scores(rows):
            if use_history and score is not None:
                earlier.append(Result(metrics={self.metric: score}))
            else:
                earlier.append(Result(metrics={}))
        outliers = sum(row["missing"].get(RejectReason.OUTLIER, 0) for row in rows)
        if outliers:
            self.notes.append(f"Updates that the run excluded as outliers, and the baselines lack too: {outliers}.")
        return self._final_result(
            [*earlier, self._measure(read_weights(model, self._card.table))],
            examples=sum(row["examples"] or 0 for row in rows),
            traffic=sum(row["bytes_up"] + row["bytes_down"] for row in rows),
        )

    def _earlier_scores(self, rows: Sequence[Row]) -> list[float | None]:
        if self._experiment.validation is not None:
            return [row.get(self.metric) for row in rows[:-1]]
        scores = []
        # Devices evaluate a version in the following round, so its score is in the next row.
        for row in rows[1:]:
            if row["contributors"] == len(self._experiment.devices):
                scores.append(row.get(f"holdout_{self.metric}"))
            else:
                scores.append(None)
        return scores

    def fedavg(self) -> Result:
        versions = []
        trained = baselines.fedavg(self._devices, self._with_progress(FEDAVG_LABEL, self._rounds))
        for round_, (weights, examples_seen) in zip(self._rounds, trained, strict=True):
            self._examples_seen[round_.number] = examples_seen
            versions.append(self._measure(weights))
        names = dict.fromkeys(round_.server_optimizer for round_ in self._rounds)
        if list(names) != [OptimizerName.FEDAVG]:
            self.notes.append(f"{RUN_LABEL} and {FEDAVG_LABEL} both use the server optimizer {', then '.join(names)}.")
        update_count = sum(map(len, self._examples_seen.values()))
        if lost := sum(len(round_.participants) for round_ in self._rounds) - update_count:
            self.notes.append(
                f"Trainings that diverged or were declined in {FEDAVG_LABEL}, which the baselines lack: {lost}."
            )
        transfer_count = update_count + len(self._experiment.devices) * len(self._rounds)
        return self._final_result(
            versions,
            examples=self._count_examples(self._participants),
            traffic=4 * self._card.parameters * transfer_count,
        )

    def central(self) -> Result:
        data = baselines.pool([self._devices.examples(name)[0] for name in self._participants])
        stages = [
            self._make_stage(self._examples_seen[round_.number].values(), round_.training) for round_ in self._rounds
        ]
        models = baselines.train(
            self._experiment.initial, data, self._with_progress(CENTRAL_LABEL, stages), seed=self._experiment.seed
        )
        versions = [self._measure(model.get_weights()) for model in models]
        return self._final_result(versions, examples=self._count_examples(self._participants))

    def alone(self) -> Result:
        names = self._participants
        if len(names) > _MAX_DEVICES_TRAINED_ALONE:
            self.notes.append(
                f"A random sample of {_MAX_DEVICES_TRAINED_ALONE} of the {len(names)} devices trained alone."
            )
            names = (
                np.random.default_rng(self._experiment.seed)
                .choice(names, _MAX_DEVICES_TRAINED_ALONE, replace=False)
                .tolist()
            )
        results = [self._measure(self._train_alone(name)) for name in self._with_progress(ALONE_LABEL, names)]
        return Result(
            metrics=_mean_by_name([result.metrics for result in results]),
            recall=_mean_by_name([result.recall for result in results]),
            examples=self._count_examples(names),
        )

    def _train_alone(self, name: str) -> Floats:
        training_by_round = {
            round_.number: round_.participants[name] for round_ in self._rounds if name in round_.participants
        }
        if self._experiment.trainer is not None:
            rounds = [Round(number, training, {name: training}) for number, training in training_by_round.items()]
            versions = (weights for weights, _ in baselines.fedavg(self._devices, rounds))
        else:
            stages = [
                self._make_stage([self._examples_seen[number].get(name, 0)], training)
                for number, training in training_by_round.items()
            ]
            data = self._devices.examples(name)[0]
            models = baselines.train(self._experiment.initial, data, stages, seed=self._experiment.seed)
            versions = (model.get_weights() for model in models)
        return deque(versions, maxlen=1).pop()

    def _make_stage(self, examples_seen: Iterable[int], training: Training) -> Stage:
        """Return a stage with the work of some devices, without FedProx or freezing batch statistics midway."""
        batch = self._card.batch // 2 if training.pace else self._card.batch
        repeated = min(training.min_steps, training.max_steps or training.min_steps) * batch
        examples = sum(max(seen, repeated) for seen in examples_seen if seen)
        return examples, replace(training, proximal=0.0, live_statistics=self._rounds[0].training.live_statistics)

    def _count_examples(self, names: Sequence[str]) -> int:
        return sum(examples_seen.get(name, 0) for examples_seen in self._examples_seen.values() for name in names)

    def _measure(self, weights: Floats) -> Result:
        measurement = self._scorer(weights)
        recall = {name: row["recall"] for name, row in measurement.by_class(self._card.scored_class_names).items()}
        return Result(
            metrics=measurement.values, recall={name: value for name, value in recall.items() if value is not None}
        )

    def _final_result(self, versions: Sequence[Result], *, examples: int, traffic: int = 0) -> Result:
        curve = tuple(result.metrics.get(self.metric, math.nan) for result in (self.initial, *versions))
        return replace(versions[-1], curve=curve, examples=examples, traffic=traffic)

    def _with_progress(self, name: str, steps: Sequence[_T]) -> Iterator[_T]:
        for index, step in enumerate(steps):
            self._progress(name, index, len(steps))
            yield step
        self._progress(name, len(steps), len(steps))


def _mean_by_name(tables: Sequence[dict[str, float]]) -> dict[str, float]:
    """Return the mean of each entry over the tables that have it."""
    names = dict.fromkeys(name for table in tables for name in table)
    return {name: float(np.mean([table[name] for table in tables if name in table])) for name in names}
