"""Time a device's rounds in a real training process, beside the runtime's bare steps."""

from __future__ import annotations

import time
from collections.abc import Callable
from dataclasses import dataclass
from functools import partial
from pathlib import Path

import numpy as np

from fleetfed.device.config import DeviceConfig, DeviceEndpoint
from fleetfed.device.training.checked_examples import JudgeFile, checked_examples
from fleetfed.device.training.served_comparison import compare_served
from fleetfed.device.training.supervisor import TrainerProcess
from fleetfed.device.training.tflite import TfliteTrainer
from fleetfed.device.training.trainer import Signals, Trainer, TrainingTask
from fleetfed.device.training.work import Measure, WriteBack
from fleetfed.shared.data.config import DataConfig
from fleetfed.shared.model.card import ModelCard
from fleetfed.shared.model.runtime.interpreter import Adam, Model
from fleetfed.shared.model.table import read_weights, write_weights
from fleetfed.shared.system import memory
from fleetfed.shared.wire.analytics import AnalyticsQuery, ComparisonQuery
from fleetfed.shared.wire.messages import Eligibility, Training


@dataclass(frozen=True)
class RoundTimes:
    """Medians over the rounds after the first.

    Attributes:
        steps: their number in a round.
        seconds: an ordinary round's CPU time.
        ratio, release_ratio: that time over the bare steps', without and with a comparison and a release check.
        megabytes: the training process's peak in the first two rounds, which have no bare steps between them.
    """

    steps: int
    seconds: float
    ratio: float
    release_ratio: float
    megabytes: float


def cpu_seconds_of(function: Callable[[], object]) -> float:
    began = time.process_time()
    function()
    return time.process_time() - began


def time_rounds(file: Path, card: ModelCard, data: Path, training: Training, turns: int) -> RoundTimes:
    """Train a built file on a directory. The state goes beside the file."""
    state = file.parent
    config = DeviceConfig(identity=state, state=state, broker=DeviceEndpoint(host="none"), data=DataConfig(path=data))
    process = TrainerProcess(config, state)
    try:
        return RoundTimes(*process.run(partial(_run_rounds, file, card, training, turns), Signals()))
    finally:
        process.close()


def _run_rounds(
    first: Path, card: ModelCard, training: Training, turns: int, trainer: Trainer, signals: Signals
) -> tuple[int, float, float, float, float]:
    assert isinstance(trainer, TfliteTrainer)
    rng = np.random.default_rng(1)
    query = AnalyticsQuery(
        compare=ComparisonQuery(version=1, sha256=bytes(32), metric=card.compared_metric), original=True
    )
    release = model = first
    rows = []
    for turn in range(turns + 1):
        task = TrainingTask(
            training=training, eligibility=Eligibility(), card=card, model=model, rng=rng, cancelled=bool
        )
        began = time.process_time()
        with checked_examples(trainer, card, JudgeFile(first, checks_labels=False)):
            trained = trainer.train(task)
        ordinary = time.process_time() - began
        compare_served(task, release, trainer.data.read(card)[1], query, threads=1)
        for work in (Measure(card, model, read_data=True), WriteBack(card, model)):
            work(trainer, signals)
        with_release = time.process_time() - began
        content = bytearray(model.read_bytes())
        write_weights(content, card.table, read_weights(content, card.table) + trained.delta)
        release, model = model, first.with_stem(f"version-{turn}")
        model.write_bytes(content)
        if turn == 1:
            megabytes = memory.peak_mb()
        if turn:
            bare = _bare_seconds(first, card, trainer, trained.steps)
            rows.append((ordinary, ordinary / bare, with_release / bare))
    seconds, ratio, release_ratio = np.median(rows, axis=0).tolist()
    return trained.steps, seconds, ratio, release_ratio, megabytes


def _bare_seconds(file: Path, card: ModelCard, trainer: TfliteTrainer, steps: int) -> float:
    """Repeat the runtime's own call of one step."""
    with Model(file, card) as model:
        order = np.arange(card.batch)
        x, y = trainer.data.read(card)[0].batch(order)
        runner, feeds = model._runner("train_adam"), {}

        def record(**given: object) -> object:
            feeds.update(given)
            return runner(**given)

        model._runners["train_adam"] = record
        model.train_epoch(model.after_base(x), y, optimizer=Adam(lr=1e-6), order=order)
        return cpu_seconds_of(lambda: [runner(**feeds) for _ in range(steps)])
