"""A tiny model with a frozen base, from ``tests/vectors/make_task_models.py``, and a device's work on it."""

from __future__ import annotations

import sqlite3
from contextlib import closing
from pathlib import Path
from typing import Any

import numpy as np

from fleetfed.device.config import DeviceConfig, DeviceEndpoint
from fleetfed.device.training.caches import with_cache
from fleetfed.device.training.tflite import TfliteTrainer
from fleetfed.device.training.trainer import TrainingTask
from fleetfed.shared.data.config import DataConfig
from fleetfed.shared.model.card import ModelCard
from fleetfed.shared.model.runtime.interpreter import Model
from fleetfed.shared.wire import compression
from fleetfed.shared.wire.messages import Eligibility, Training

_STEM = Path(__file__).parents[2] / "vectors/task_pretrained"
CARD = ModelCard.decode(_STEM.with_suffix(".card").read_bytes())
FILE = compression.decompress(_STEM.with_suffix(".tflite.zst").read_bytes(), size=CARD.file_bytes)
X = np.random.default_rng(0).integers(0, 256, (40, *CARD.input_shape), dtype=np.uint8)
Y = np.arange(len(X)) % 4


def sensor() -> tuple[Any, Any]:
    return X, Y


def reverse(x: Any, y: Any) -> tuple[Any, Any]:
    return x[::-1], y[::-1]


def trainer(state: Path, **data: Any) -> TfliteTrainer:
    """Return the trainer of a device that has just started."""
    config = DeviceConfig(identity=state, state=state, broker=DeviceEndpoint(host="none"), data=DataConfig(**data))
    return TfliteTrainer(with_cache(config))


def task(directory: Path, card: ModelCard = CARD) -> TrainingTask:
    if not (file := directory / "pretrained.tflite").exists():
        file.write_bytes(FILE)
        file.with_suffix(".card").write_bytes(CARD.encode())
    return TrainingTask(
        training=Training(epochs=2),
        eligibility=Eligibility(),
        card=card,
        model=file,
        rng=np.random.default_rng(0),
        cancelled=lambda: False,
    )


def entries(state: Path) -> int:
    with closing(sqlite3.connect(state / "features.db")) as connection:
        return int(connection.execute("SELECT count(*) FROM features").fetchone()[0])


def on_disk(state: Path) -> list[int]:
    """Return the rows of `X` whose features are anywhere in the cache's file."""
    content = (state / "features.db").read_bytes()
    with Model(FILE, CARD) as model:
        features = model.features(X.astype(np.float32) * np.float32(1 / 255))
    return [row for row, values in enumerate(features) if values.tobytes() in content]
