"""Run each row of a table: federated training, and the centralized and local-only baselines with equal work."""

from __future__ import annotations

import hashlib
import itertools
import json
from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from dataclasses import asdict, dataclass, field
from functools import partial
from pathlib import Path
from typing import Any, Final

import numpy as np

from fleetfed.sdk.comparison import baselines
from fleetfed.sdk.comparison.baselines import ALONE_LABEL, CENTRAL_LABEL, Stage
from fleetfed.sdk.comparison.experiment import InitialModel
from fleetfed.sdk.models import as_run
from fleetfed.sdk.run import Run, progress_line
from fleetfed.sdk.settings import nest
from fleetfed.sdk.simulation.papers.datasets import FleetExamples
from fleetfed.sdk.simulation.papers.tables import Settings, Table
from fleetfed.sdk.simulation.simulate import simulate
from fleetfed.shared.data.dataset import Dataset
from fleetfed.shared.errors import ConfigError
from fleetfed.shared.system.files import write_atomic
from fleetfed.shared.version import VERSION
from fleetfed.shared.wire.messages import Optimizer, Training

FEDERATED_LABEL: Final = "FleetFed"
_BASELINE_SCHEDULE: Final = [Training(optimizer=Optimizer.ADAM, learning_rate=rate) for rate in (0.001, 0.0002)]
_TRAINING_FRACTION_AT_HIGH_RATE: Final = 0.8
"""A baseline trains this fraction of its examples at Keras's default learning rate, and the rest at the lower one."""


@dataclass(frozen=True, slots=True, kw_only=True)
class RowResult:
    """The result of one row. Each list has a value for each round that made a version.

    Attributes:
        accuracy: test accuracy. The local-only baseline has a single value: the mean of the devices' final scores.
        examples: examples trained on in the round, over all epochs and devices.
        bytes_up, bytes_down: as in a `Run`; empty where nothing is federated.
        rounds_of: the number of rounds that each device took part in.
    """

    accuracy: list[float]
    examples: list[int]
    bytes_up: list[int] = field(default_factory=list)
    bytes_down: list[int] = field(default_factory=list)
    rounds_of: dict[str, int] = field(default_factory=dict)


class Bench:
    """Measures tables on one set of data; a second call reuses the rows and rounds that the first one finished.

    Args:
        data: the devices' examples and the test examples.
        directory: the directory for finished rows, and for the checkpoints of unfinished ones.
        seed: the random seed, as for `simulate`.
        show: prints a line of progress.
    """

    def __init__(self, data: FleetExamples, directory: Path, *, seed: int, show: Callable[[str], object]) -> None:
        self._data = data
        self._directory = directory
        self._seed = seed
        self._show = show
        self._fingerprint = hashlib.sha256(f"{VERSION} {seed}".encode())
        for array in itertools.chain(*data.devices.values(), data.test):
            self._fingerprint.update(np.ascontiguousarray(array).data)

    def measure(self, table: Table, changes: Settings) -> dict[str, RowResult]:
        """Return the rows of a table by name; ``changes`` override its settings.

        Raises:
            ConfigError, StepError: as `simulate`.
        """
        start = as_run(table.model, seed=self._seed)
        stages = [_apply_changes(table.settings, changes)]
        if table.later_settings is not None:
            stages.append(_apply_changes({**table.settings, **table.later_settings}, changes))
        key = [start.sha256, stages]
        federated = self._load_or_measure(FEDERATED_LABEL, key, partial(self._train_federated, start, stages))
        rows = {FEDERATED_LABEL: federated}
        if table.baselines:
            for name, train in ((CENTRAL_LABEL, self._train_central), (ALONE_LABEL, self._train_alone)):
                rows[name] = self._load_or_measure(name, [*key, name], partial(train, start, federated))
        return rows

    def _path(self, key: object, suffix: str) -> Path:
        digest = self._fingerprint.copy()
        digest.update(json.dumps(key, sort_keys=True, default=str).encode())
        return self._directory / f"{digest.hexdigest()[:16]}{suffix}"

    def _load_or_measure(self, name: str, key: object, train: Callable[[], RowResult]) -> RowResult:
        path = self._path(key, ".json")
        try:
            cached = RowResult(**json.loads(path.read_text()))
        except (FileNotFoundError, ValueError, TypeError):
            self._show(f"{name}:")
            measured = train()
            write_atomic(path, json.dumps(asdict(measured)).encode())
            return measured
        self._show(f"{name}: already measured")
        return cached

    def _train_federated(self, run: Run, stages: Sequence[Settings]) -> RowResult:
        common: dict[str, Any] = {
            "validation": self._data.test,
            "holdout": 0,
            "seed": self._seed,
            "progress": False,
            "stop": lambda row: self._show(f"  {progress_line(row)}"),
        }
        checkpoints = []
        for settings in stages:
            checkpoints.append(self._path([run.sha256, settings], ".checkpoint"))
            common["checkpoint"] = None if "privacy" in settings else checkpoints[-1]
            run = simulate(run, self._data.devices, **common | dict(settings))
        for path in checkpoints:
            path.unlink(missing_ok=True)
        committed_rows = [row for row in run.history if not row["reason"]]
        if not committed_rows:
            raise ConfigError(f"every round was aborted: {run.history[-1]['reason']}")
        columns = {}
        for name in ("accuracy", "examples", "bytes_up", "bytes_down"):
            columns[name] = [row[name] or 0 for row in committed_rows]
        rounds_of: Counter[str] = Counter()
        for row in committed_rows:
            rounds_of.update(row["participants"])
        return RowResult(**columns, rounds_of=dict(rounds_of))

    def _train_central(self, start: Run, federated: RowResult) -> RowResult:
        data = baselines.pool([Dataset(x, y) for x, y in self._data.devices.values()])
        accuracy = []
        for number, score in enumerate(self._train(start, data, federated.examples), start=1):
            self._show(f"  round {number:>3}  accuracy {score:.4f}")
            accuracy.append(score)
        return RowResult(accuracy=accuracy, examples=federated.examples)

    def _train_alone(self, start: Run, federated: RowResult) -> RowResult:
        """Train each device that took part on its share of the fleet's work."""
        shares = {name: rounds * len(self._data.devices[name][1]) for name, rounds in federated.rounds_of.items()}
        work = sum(federated.examples)
        scores = list[float]()
        for name, share in sorted(shares.items()):
            device_work = max(round(work * share / sum(shares.values())), 1)
            x, y = self._data.devices[name]
            scores += self._train(start, Dataset(x, y), [device_work])
            self._show(f"  {name}  accuracy {scores[-1]:.4f}")
        return RowResult(accuracy=[float(np.mean(scores))], examples=[work])

    def _train(self, start: Run, data: Dataset, work: Sequence[int]) -> Iterator[float]:
        """Train with Adam and without quantization; yield the accuracy after each number of examples in ``work``."""
        rate_drop_at = int(_TRAINING_FRACTION_AT_HIGH_RATE * sum(work))
        stages = list[Stage]()
        for begin, end in itertools.pairwise(itertools.accumulate(work, initial=0)):
            middle = min(max(rate_drop_at, begin), end)
            stages += zip((middle - begin, end - middle), _BASELINE_SCHEDULE, strict=True)
        models = baselines.train(InitialModel(start.model, start.card), data, stages, seed=self._seed)
        for model in itertools.islice(models, 1, None, 2):
            result = model.evaluate(*self._data.test)
            yield result.score_sum / result.examples


def _apply_changes(settings: Settings, changes: Settings) -> Settings:
    """Merge ``changes`` into the settings. ``epochs`` and ``training.epochs`` name the same setting."""
    changed = nest(settings)
    for name, value in nest(changes).items():
        changed[name] = changed.get(name, {}) | value if name == "training" else value
    return changed
