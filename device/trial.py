"""Test whether this software can do each `Job` of this device. Nothing is sent, and no privacy budget is spent.

A trial neither locks nor changes the state directory. So it can run alongside the device service, even from another
software release.
"""

from __future__ import annotations

import gc
import os
import shutil
import tempfile
import time
from collections.abc import Callable, Iterator
from contextlib import closing, contextmanager, suppress
from dataclasses import replace
from pathlib import Path
from typing import Final

import numpy as np

from fleetfed.device import update
from fleetfed.device.config import DeviceConfig
from fleetfed.device.dry_run.fleet import Subject
from fleetfed.device.dry_run.models import try_patching, try_serving
from fleetfed.device.dry_run.rounds import SyntheticTrainer, plain_plan, try_masking
from fleetfed.device.dry_run.sensors import SensorDryRun
from fleetfed.device.dry_run.watch import describe_error
from fleetfed.device.modes.plan import SignedPlan
from fleetfed.device.purposes.jobs import EvaluationJob
from fleetfed.device.round.events import PreparedUpdate
from fleetfed.device.storage.store import peek_latest_model
from fleetfed.device.training.factory import make_trainer
from fleetfed.device.training.supervisor import AnyTrainer, ProcessFailedError, TrainerProcess, run_on
from fleetfed.device.training.trainer import Signals, Trained, Trainer, TrainingDeclinedError, TrainingTask
from fleetfed.device.training.work import CheckData, CheckRuntime
from fleetfed.shared.aggregate.lanes import choose_lane_bits
from fleetfed.shared.aggregate.quantize import NonFiniteDeltaError
from fleetfed.shared.data.formats.retention import EARLIEST_VALID_UNIX_SECONDS
from fleetfed.shared.errors import DataError
from fleetfed.shared.model.card import ModelCard
from fleetfed.shared.system import memory
from fleetfed.shared.system.jobs import Job
from fleetfed.shared.wire.envelope import Digest
from fleetfed.shared.wire.messages import (
    DeclineReason,
    Eligibility,
    EvaluatePurpose,
    Quantization,
    Training,
)

QUANTIZATION_BITS_PER_VALUE: Final = 4
_MAX_EXAMPLES: Final = 1000
_MAX_PROBLEM_CHARACTERS: Final = 1000
_MAX_COPIED_TRAINER_FILES_BYTES: Final = 64 << 20
"""A trial copies only this much of a custom trainer's files, because the temporary directory may be in memory."""
_EXCLUDED_STATE_ENTRIES: Final = frozenset(
    {"answers", "decoded", "features.db", "hedge", "judge", "models", "parts", "release", "tasks"}
)
"""The large and the secret entries of a state directory, which no trainer needs."""


class _Findings(dict[str, str]):
    """Maps the name of each check that has run to its problem, or to an empty string if it passed."""

    def check(self, name: str, function: Callable[..., object], *arguments: object) -> bool:
        """Run a check, and return whether it passed."""
        # Free memory first, because the previous check may have left several copies of the model.
        gc.collect()
        memory.trim()
        try:
            function(*arguments)
        # The user's code, and a broken release, may raise anything.
        except (Exception, SystemExit) as error:  # noqa: BLE001
            if name == Job.TRAINING and _is_caused_by_data(error):
                name = "data"
            elif name == "data" and isinstance(error, ProcessFailedError):
                # Unlike missing data, a crash makes the running device unhealthy, so report it under training.
                name = Job.TRAINING
            self[str(name)] = describe_error(error)[:_MAX_PROBLEM_CHARACTERS]
            return False
        self[str(name)] = ""
        return True


def run_trial(config: DeviceConfig, task: str = "") -> dict[str, str]:
    """Run the checks for one task, and map each check's name to its problem; an empty string means it passed.

    The checks are ``runtime``, ``data``, and each `Job` except booting and connecting. All need the runtime. Only
    training needs data, and only the sensors' jobs work without a model.
    """
    findings = _Findings()
    # Read few examples: one step needs no more, and the trial runs alongside the device without its caches.
    config = replace(config, data=replace(config.data, max_examples=min(config.data.max_examples, _MAX_EXAMPLES)))
    with scratch_settings(config) as scratch_config, latest_model(config) as latest:
        subject = None
        if latest is not None:
            _, card, file = latest
            subject = Subject(task=task, config=scratch_config, card=card, file=file)
        _try_trainer(findings, scratch_config, subject)
        if findings["runtime"]:
            return findings
        if subject is not None:
            findings.check(Job.MASKING, try_masking, subject)
            findings.check(Job.PATCHING, try_patching, subject)
        # If the clock was never set, the device skips every reading by design, so the sensors cannot be tested.
        if config.data.listens and time.time() > EARLIEST_VALID_UNIX_SECONDS:
            _try_sensors(findings, scratch_config, subject)
    return findings


def _try_trainer(findings: _Findings, config: DeviceConfig, subject: Subject | None) -> None:
    """Run the checks that need the real trainer."""
    card = subject.card if subject else None
    # A model with a frozen base trains from the feature cache. The cache is small, so the trial builds its own.
    config = replace(config, data=replace(config.data, features=config.state / "features.db"))
    with closing(TrainerProcess(config, config.state, cached=False)) as process:
        if not findings.check("runtime", process.run, CheckRuntime(card), Signals()):
            return
        # A FaaS trainer runs in this process, as on a running device, so that waiting for it does not count as a hang.
        trainer = process if config.faas is None else make_trainer(config)
        has_data = findings.check("data", run_on, trainer, CheckData(card), Signals())
        if subject is None:
            return
        has_trained = has_data and findings.check(Job.TRAINING, _try_training, trainer, subject)
        findings.check(Job.SERVING, try_serving, subject, trainer if has_trained else SyntheticTrainer())


def _try_training(trainer: AnyTrainer, subject: Subject) -> None:
    card = subject.card
    plan = plain_plan(card).with_train(training=Training(max_steps=1))
    # With a fixed seed, two releases are compared on the same batch.
    job = update.TrainingJob(plan=SignedPlan(plan, Digest(bytes(32))), card=card, model=subject.file, seed=[0])
    # A custom trainer may ignore max_steps, so also tell it to finish at once.
    job.finish.set()
    try:
        job.make_update(trainer, lambda: False)
    except NonFiniteDeltaError as error:
        raise TrainingDeclinedError(DeclineReason.DIVERGED, "the weights are not finite") from error
    if subject.config.reads_data:
        purpose = EvaluatePurpose(model_version=1, model_sha256=bytes(32), metric=card.metric)
        evaluation = SignedPlan(replace(plan, purpose=purpose), job.plan.hash)
        EvaluationJob(plan=evaluation, card=card, model=subject.file, seed=[0]).make_update(trainer, lambda: False)


def _try_sensors(findings: _Findings, config: DeviceConfig, subject: Subject | None) -> None:
    assert config.data.sensors is not None
    dry_run = SensorDryRun(config.data.sensors, subject.card if subject else None, config.state)
    if findings.check(Job.SENSORS, dry_run.try_reading):
        findings.check(Job.RESULTS, dry_run.try_results, subject.file if subject else None)


def _is_caused_by_data(error: BaseException) -> bool:
    if isinstance(error, TrainingDeclinedError):
        return error.reason is not DeclineReason.TRAINING_FAILED
    return isinstance(error, DataError)


@contextmanager
def scratch_settings(config: DeviceConfig) -> Iterator[DeviceConfig]:
    """Provide settings with a temporary state directory. A custom trainer's files are copied into it."""
    with tempfile.TemporaryDirectory(prefix="fleetfed-trial-") as directory:
        if config.trainer:
            _copy_trainer_files(config.state, Path(directory))
        yield replace(config, state=Path(directory))


def _copy_trainer_files(state: Path, scratch: Path) -> None:
    """Copy the smallest entries, up to `_MAX_COPIED_TRAINER_FILES_BYTES`. Link the others, which may be data."""
    sizes = {}
    for path in state.glob("*"):
        # The running device may delete a file at any time.
        with suppress(FileNotFoundError):
            if path.name not in _EXCLUDED_STATE_ENTRIES and os.access(path, os.R_OK):
                sizes[path] = sum(entry.lstat().st_size for entry in (path, *path.rglob("*")))
    free_bytes = _MAX_COPIED_TRAINER_FILES_BYTES
    for path in sorted(sizes, key=sizes.__getitem__):
        free_bytes -= sizes[path]
        with suppress(FileNotFoundError):
            if free_bytes < 0 or path.is_symlink():
                (scratch / path.name).symlink_to(path.absolute())
            elif path.is_dir():
                shutil.copytree(path, scratch / path.name, symlinks=True)
            elif path.is_file():
                shutil.copy(path, scratch)


@contextmanager
def latest_model(config: DeviceConfig) -> Iterator[tuple[int, ModelCard, Path] | None]:
    """Provide the latest model's version, its card, and a copy of its file that later rounds do not delete."""
    with tempfile.TemporaryDirectory(prefix="fleetfed-trial-") as directory:
        latest = None
        if stored := peek_latest_model(config.state):
            model, card, file = stored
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
        rng=np.random.default_rng(0),
        cancelled=lambda: False,
        # The trainer always completes one step before it checks the time.
        time_is_up=lambda _: True,
    )
    return trainer.train(task)


def make_update(trained: Trained, card: ModelCard) -> PreparedUpdate:
    """Quantize a result on a scale that fits it; raise as `update.prepare`."""
    if not np.isfinite(trained.delta).all():
        raise TrainingDeclinedError(DeclineReason.DIVERGED, "the weights are not finite")
    offset = 0
    clips = []
    for slot in card.tensors:
        part = trained.delta[offset : offset + slot.size]
        clips.append(max(4 * float(np.sqrt(np.mean(np.square(part)))), 1e-9))
        offset += slot.size
    quantization = Quantization(
        bits=QUANTIZATION_BITS_PER_VALUE,
        lane_bits=choose_lane_bits(QUANTIZATION_BITS_PER_VALUE, 1000),
        clips=tuple(clips),
        weight_cap=max(trained.examples, 1),
    )
    plan = plain_plan(card).with_train(quantization=quantization)
    return update.prepare(trained, SignedPlan(plan, Digest(bytes(32))), card, rng=np.random.default_rng(0))
