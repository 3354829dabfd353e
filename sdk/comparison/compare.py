"""Give each baseline a run's work, and measure them all on the same examples."""

from __future__ import annotations

import math
import tempfile
from collections import deque
from collections.abc import Callable, Iterator, Sequence
from dataclasses import replace
from pathlib import Path
from typing import Final, TypeVar

import numpy as np

from fleetfed.device.training.trainer import Floats
from fleetfed.sdk.comparison import baselines
from fleetfed.sdk.comparison.baselines import ALONE, CENTRAL, FEDAVG, Stage
from fleetfed.sdk.comparison.devices import Devices
from fleetfed.sdk.comparison.experiment import Experiment, Round, Row
from fleetfed.sdk.comparison.result import Comparison, Result
from fleetfed.sdk.comparison.scoring import Evaluate, Scorer, make_scorer
from fleetfed.sdk.data.sources import Data
from fleetfed.shared.errors import ConfigError, RejectReason
from fleetfed.shared.model.card import ModelCard
from fleetfed.shared.model.table import read_weights
from fleetfed.shared.wire.messages import Training
from fleetfed.shared.wire.metric import Score

RUN: Final = "FleetFed"
INITIAL: Final = "initial model"
_MAX_ALONE: Final = 50
"""The most devices that train alone. Measuring each on the examples of all others takes quadratic time."""
_BAR: Final = 30
_T = TypeVar("_T")

Progress = Callable[[str, int, int], object]
"""Receives a baseline's name, and its finished and total steps, starting at 0."""


def print_bar(name: str, done: int, total: int) -> None:
    """Print a progress bar. It only appends, so it works in terminals, notebooks and logs."""
    text = "#" * (_BAR * done // total - _BAR * (done - 1) // total) if done else f"{name:<18}["
    print(text, end="]\n" if done == total else "", flush=True)


def compare(
    experiment: Experiment,
    model: bytes,
    history: Sequence[Row],
    *,
    validation: Data | Evaluate | None = None,
    progress: Progress,
) -> Comparison:
    """Compare the run that ended with this model file and history. `Run.compare` describes the rest."""
    if not (rows := experiment.rows(history)):
        raise ConfigError("cannot compare the run: no round made a version. See `reason` in its history")
    with tempfile.TemporaryDirectory(prefix="fleetfed-") as directory:
        devices = Devices(experiment, Path(directory))
        scorer, examples = make_scorer(devices, validation)
        trials = _Trials(devices, [experiment.round_of(row) for row in rows], scorer, progress)
        results = {RUN: trials.run(model, rows, use_history=validation is None), FEDAVG: trials.fedavg()}
        if experiment.trainer is None:
            results[CENTRAL] = trials.central()
        else:
            trials.notes.append("Central training is omitted, because a custom trainer belongs to one device.")
        results |= {ALONE: trials.alone(), INITIAL: trials.initial}
    score = Score.of(results[RUN].metrics)
    if score is not None and score.baseline is not None:
        trivial = _name_of_trivial(experiment.initial.card)
        results[trivial] = Result(metrics={score.metric.value: score.baseline})
        if score.misses_baseline:
            trials.notes.append(f"The run's model does not beat the {trivial}.")
    if score is not None and score.in_percent:
        trials.notes.append("Errors are in percent of each channel's range.")
    title = f"After {len(rows)} round{'s' * (len(rows) > 1)}, on {examples}"
    return Comparison(rows=results, metric=trials.metric, title=title, notes=tuple(trials.notes))


def _name_of_trivial(card: ModelCard) -> str:
    if card.classes:
        return "most frequent class"
    return "last value" if card.output.forecasts else "mean"


class _Trials:
    """Makes the rows of one comparison. `fedavg` determines the work of `central` and `alone`, so it comes first."""

    def __init__(self, devices: Devices, rounds: Sequence[Round], scorer: Scorer, progress: Progress) -> None:
        self._devices = devices
        self._rounds = rounds
        self._scorer = scorer
        self._progress = progress
        self._experiment = devices.experiment
        self._card = devices.experiment.initial.card
        self._participants = sorted({name for each in rounds for name in each.participants})
        self._seen: dict[int, dict[str, int]] = {}
        self.notes: list[str] = []
        self.initial = self._measure(self._experiment.initial.weights)
        preferred = (self._experiment.config.monitor, self._card.metric, *self.initial.metrics)
        self.metric = str(next(name for name in preferred if name in self.initial.metrics))

    def run(self, model: bytes, rows: Sequence[Row], *, use_history: bool) -> Result:
        """Measure the run's last version. The others have a score if the run measured them on the same examples."""
        earlier = []
        for score in self._earlier_scores(rows):
            if use_history and score is not None:
                earlier.append(Result(metrics={self.metric: score}))
            else:
                earlier.append(Result(metrics={}))
        outliers = sum(row["missing"].get(RejectReason.OUTLIER, 0) for row in rows)
        if outliers:
            self.notes.append(f"Updates that the run excluded as outliers, and the baselines lack too: {outliers}.")
        return self._final(
            [*earlier, self._measure(read_weights(model, self._card.table))],
            examples=sum(row["examples"] or 0 for row in rows),
            traffic=sum(row["bytes_up"] + row["bytes_down"] for row in rows),
        )

    def _earlier_scores(self, rows: Sequence[Row]) -> list[float | None]:
        if self._experiment.validation is not None:
            return [row.get(self.metric) for row in rows[:-1]]
        scores = []
        # Devices measure a version in the next round.
        for row in rows[1:]:
            if row["contributors"] == len(self._experiment.devices):
                scores.append(row.get(f"holdout_{self.metric}"))
            else:
                scores.append(None)
        return scores

    def fedavg(self) -> Result:
        versions = []
        trained = baselines.fedavg(self._devices, self._steps(FEDAVG, self._rounds))
        for each, (weights, seen) in zip(self._rounds, trained, strict=True):
            self._seen[each.number] = seen
            versions.append(self._measure(weights))
        updates = sum(map(len, self._seen.values()))
        if lost := sum(len(each.participants) for each in self._rounds) - updates:
            self.notes.append(
                f"Trainings that diverged or were declined in {FEDAVG}, which the baselines lack: {lost}."
            )
        models = updates + len(self._experiment.devices) * len(self._rounds)
        return self._final(
            versions, examples=self._work(self._participants), traffic=4 * self._card.parameters * models
        )

    def central(self) -> Result:
        data = baselines.pool([self._devices.examples(name)[0] for name in self._participants])
        stages = [self._stage(sum(self._seen[each.number].values()), each.training) for each in self._rounds]
        models = baselines.train(
            self._experiment.initial, data, self._steps(CENTRAL, stages), seed=self._experiment.seed
        )
        versions = [self._measure(model.get_weights()) for model in models]
        return self._final(versions, examples=self._work(self._participants))

    def alone(self) -> Result:
        names = self._participants
        if len(names) > _MAX_ALONE:
            self.notes.append(f"A random sample of {_MAX_ALONE} of the {len(names)} devices trained alone.")
            names = np.random.default_rng(self._experiment.seed).choice(names, _MAX_ALONE, replace=False).tolist()
        found = [self._measure(self._train_alone(name)) for name in self._steps(ALONE, names)]
        return Result(
            metrics=_mean([each.metrics for each in found]),
            recall=_mean([each.recall for each in found]),
            examples=self._work(names),
        )

    def _train_alone(self, name: str) -> Floats:
        own = {each.number: each.participants[name] for each in self._rounds if name in each.participants}
        if self._experiment.trainer is not None:
            rounds = [Round(number, training, {name: training}) for number, training in own.items()]
            versions = (weights for weights, _ in baselines.fedavg(self._devices, rounds))
        else:
            stages = [self._stage(self._seen[number].get(name, 0), training) for number, training in own.items()]
            data = self._devices.examples(name)[0]
            models = baselines.train(self._experiment.initial, data, stages, seed=self._experiment.seed)
            versions = (model.get_weights() for model in models)
        return deque(versions, maxlen=1).pop()

    def _stage(self, examples: int, training: Training) -> Stage:
        """Remove what only keeps the devices of a fleet together: FedProx, and freezing batch statistics midway."""
        return examples, replace(training, proximal=0.0, live_statistics=self._rounds[0].training.live_statistics)

    def _work(self, names: Sequence[str]) -> int:
        return sum(seen.get(name, 0) for seen in self._seen.values() for name in names)

    def _measure(self, weights: Floats) -> Result:
        found = self._scorer(weights)
        recall = {name: row["recall"] for name, row in found.by_class(self._card.scored_class_names).items()}
        return Result(metrics=found.values, recall={name: each for name, each in recall.items() if each is not None})

    def _final(self, versions: Sequence[Result], *, examples: int, traffic: int = 0) -> Result:
        curve = tuple(each.metrics.get(self.metric, math.nan) for each in (self.initial, *versions))
        return replace(versions[-1], curve=curve, examples=examples, traffic=traffic)

    def _steps(self, name: str, steps: Sequence[_T]) -> Iterator[_T]:
        for done, step in enumerate(steps):
            self._progress(name, done, len(steps))
            yield step
        self._progress(name, len(steps), len(steps))


def _mean(tables: Sequence[dict[str, float]]) -> dict[str, float]:
    """Return the mean of each entry over the tables that have it."""
    names = dict.fromkeys(name for table in tables for name in table)
    return {name: float(np.mean([table[name] for table in tables if name in table])) for name in names}
