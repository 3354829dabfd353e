"""Train one step, to learn whether this software can train on this device. Nothing is sent or stored.

A trial neither locks nor changes the state directory. So it can run next to the device, and with another release.
"""

from __future__ import annotations

import shutil
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from dataclasses import replace
from pathlib import Path
from typing import Final

import numpy as np

from fleetfed.device import update
from fleetfed.device.config import DeviceConfig
from fleetfed.device.modes.plan import SignedPlan
from fleetfed.device.round.events import PreparedUpdate
from fleetfed.device.storage.store import peek_latest_model
from fleetfed.device.training.factory import make_trainer
from fleetfed.device.training.tflite import TfliteTrainer
from fleetfed.device.training.trainer import Signals, Trained, Trainer, TrainingDeclinedError, TrainingTask
from fleetfed.device.training.work import CheckData
from fleetfed.shared.aggregate.lanes import choose_lane_bits
from fleetfed.shared.errors import DataError, FleetFedError
from fleetfed.shared.model.card import ModelCard
from fleetfed.shared.wire.envelope import Digest
from fleetfed.shared.wire.messages import DeclineReason, Eligibility, Plan, Quantization, Training, TrainPurpose

BITS: Final = 4
"""Bits per value of a trial's update."""
_MOST_EXAMPLES: Final = 1000
_LONGEST_PROBLEM: Final = 1000


def run_trial(config: DeviceConfig) -> dict[str, str]:
    """Return the problem of each check that could run for one task, or an empty string if it passed.

    The checks are ``runtime``, ``data`` and ``training``, and each needs those before it. The last also needs a model.
    """
    found = {}
    # The trial has no cache, and runs next to the device. One step needs few examples.
    config = replace(config, data=replace(config.data, max_examples=min(config.data.max_examples, _MOST_EXAMPLES)))
    with scratch_settings(config) as own, latest_model(config) as latest:
        card, file = latest[1:] if latest else (None, None)
        check = "runtime"
        try:
            trainer = make_trainer(own)
            if isinstance(trainer, TfliteTrainer):
                trainer.check_runtime(card)
            found[check], check = "", "data"
            CheckData(card)(trainer, Signals())
            found[check], check = "", "training"
            if card and file:
                make_update(train_one_step(trainer, card, file), card)
                found[check] = ""
        # The user's code, and a broken release, may raise anything.
        except (Exception, SystemExit) as error:  # noqa: BLE001
            if check == "training" and _is_caused_by_data(error):
                check = "data"
            kind = "" if isinstance(error, FleetFedError) and str(error) else f"{type(error).__name__}: "
            found[check] = f"{kind}{error}"[:_LONGEST_PROBLEM]
    return found


def _is_caused_by_data(error: BaseException) -> bool:
    if isinstance(error, TrainingDeclinedError):
        return error.reason is not DeclineReason.TRAINING_FAILED
    return isinstance(error, DataError)


@contextmanager
def scratch_settings(config: DeviceConfig) -> Iterator[DeviceConfig]:
    """Provide settings with which the built-in trainer leaves the device's optimizer state alone."""
    with tempfile.TemporaryDirectory(prefix="fleetfed-trial-") as directory:
        # A custom trainer may need the files that it keeps in the state directory.
        yield replace(config, state=Path(directory)) if config.reads_data else config


@contextmanager
def latest_model(config: DeviceConfig) -> Iterator[tuple[int, ModelCard, Path] | None]:
    """Provide the latest model's version, its card, and a copy of its file that later rounds do not delete."""
    with tempfile.TemporaryDirectory(prefix="fleetfed-trial-") as directory:
        latest = None
        if found := peek_latest_model(config.state):
            model, card, file = found
            with suppress(FileNotFoundError):
                latest = model.version, card, Path(shutil.copy(file, directory))
        yield latest


def train_one_step(trainer: Trainer, card: ModelCard, file: Path) -> Trained:
    """Train with the default settings; raise as `Trainer.train`."""
    task = TrainingTask(
        training=Training(),
        eligibility=Eligibility(),
        card=card,
        model=file,
        # Two releases are compared on the same batch.
        rng=np.random.default_rng(0),
        cancelled=lambda: False,
        # One step is done in any case.
        time_is_up=lambda _: True,
    )
    return trainer.train(task)


def make_update(trained: Trained, card: ModelCard) -> PreparedUpdate:
    """Quantize a result on a scale that fits it; raise as `update.prepare`."""
    if not np.isfinite(trained.delta).all():
        raise TrainingDeclinedError(DeclineReason.DIVERGED, "the weights are not finite")
    at, clips = 0, []
    for slot in card.tensors:
        part = trained.delta[at : at + slot.size]
        clips.append(max(4 * float(np.sqrt(np.mean(np.square(part)))), 1e-9))
        at += slot.size
    plan = Plan(
        purpose=TrainPurpose(
            model_version=1,
            model_sha256=bytes(32),
            dimension=card.parameters,
            metric=card.metric,
            quantization=Quantization(
                bits=BITS,
                lane_bits=choose_lane_bits(BITS, 1000),
                clips=tuple(clips),
                weight_cap=max(trained.examples, 1),
            ),
        ),
        round=1,
        opened=0,
        deadline=0,
        expires=0,
        nonce=bytes(16),
    )
    return update.prepare(trained, SignedPlan(plan, Digest(bytes(32))), card, rng=np.random.default_rng(0))
