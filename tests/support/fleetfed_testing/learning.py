"""Rounds of a whole fleet in one process: everything but the network between its members is the product's own."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path

import numpy as np

from fleetfed.cloud_coordinator.coordinator.config import CoordinatorConfig
from fleetfed.cloud_coordinator.coordinator.settings.rounds import RoundConfig
from fleetfed.cloud_coordinator.coordinator.storage.tables import History, VersionRecord
from fleetfed.cloud_coordinator.coordinator.training import operator_versions, round_versions
from fleetfed.cloud_coordinator.coordinator.training.operator_versions import SourceModel
from fleetfed.cloud_coordinator.coordinator.training.plan import make_plan, training_purpose
from fleetfed.cloud_coordinator.coordinator.training.step import ring_of
from fleetfed.cloud_coordinator.coordinator.training.versions import Versions
from fleetfed.device import update
from fleetfed.device.config import DeviceConfig, DeviceEndpoint
from fleetfed.device.modes.plan import SignedPlan
from fleetfed.device.training.tflite import TfliteTrainer
from fleetfed.sdk.data import datasets
from fleetfed.shared.aggregate.accumulator import Accumulator
from fleetfed.shared.aggregate.body import decode_body
from fleetfed.shared.data.config import DataConfig
from fleetfed.shared.model.card import ModelCard
from fleetfed.shared.model.runtime.interpreter import Model
from fleetfed.shared.mqtt.config import Endpoint
from fleetfed.shared.system.blobstore import BlobStore
from fleetfed.shared.wire.envelope import Digest


@dataclass(frozen=True)
class Examples:
    """What one device trains on, and what versions are judged by."""

    x: np.ndarray
    y: np.ndarray
    other_x: np.ndarray
    other_y: np.ndarray


@dataclass(frozen=True)
class Accuracy:
    """Over the devices."""

    mean: float
    worst: float


def learn(
    source: SourceModel, fleet: Sequence[Examples], directory: Path, *, settings: RoundConfig, rounds: int
) -> list[Accuracy]:
    """Run rounds of the whole fleet; return each version's accuracy."""
    blobs, card = BlobStore(directory / "blobs"), source.card
    model = directory / "model.tflite"
    versions = Versions(
        CoordinatorConfig(identity=directory, state=directory, broker=Endpoint(host="localhost")), blobs
    )
    base = operator_versions.of_file(versions, source, 0)
    trainers = []
    for number, examples in enumerate(fleet):
        own = directory / str(number)
        own.mkdir(exist_ok=True)
        datasets.Examples.of(examples.x, examples.y).save(own / "data.npz")
        data = DataConfig(path=own / "data.npz", holdout=0.0)
        trainers.append(
            TfliteTrainer(DeviceConfig(identity=own, state=own, broker=DeviceEndpoint(host="localhost"), data=data))
        )
    found = []
    for number in range(rounds):
        assert base.file is not None
        model.write_bytes(blobs.get(base.file))
        history = History(since=1, rounds=number)
        plan = make_plan(
            settings,
            training_purpose(settings, base=base, card=card, history=history),
            number=number + 1,
            tiers=1,
            now=0,
            nonce=bytes(16),
        )
        ring = ring_of(plan, card)
        total = Accumulator(ring, capacity=len(fleet))
        for device, trainer in enumerate(trainers):
            job = update.TrainingJob(
                plan=SignedPlan(plan, Digest(bytes(32))),
                card=card,
                model=model,
                seed=[number, device],
            )
            prepared = update.make_update(trainer, job, lambda: False)
            assert isinstance(prepared.body, bytes)
            limit, words = ring.own_limit, prepared.meta_words
            total.accumulate(
                *decode_body(prepared.body, dimension=plan.train.coordinates, limit=limit, meta_words=words)
            )
        versions.add(base)
        base = round_versions.of_round(versions, total.report(), plan=plan).record
        found.append(judge(base, blobs, card, fleet))
    return found


def judge(version: VersionRecord, blobs: BlobStore, card: ModelCard, fleet: Sequence[Examples]) -> Accuracy:
    """Measure a version on what each device sees."""
    assert version.file is not None
    with Model(blobs.get(version.file), card) as model:
        right = [model.evaluate(each.other_x, each.other_y).score_sum / len(each.other_y) for each in fleet]
    return Accuracy(mean=float(np.mean(right)), worst=min(right))
