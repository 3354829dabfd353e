"""Built-in models for a pump with two channels, and its readings."""

from __future__ import annotations

import tempfile
from dataclasses import replace
from functools import cache
from pathlib import Path
from typing import Any

import numpy as np

from fleetfed.models.builder import BuiltModel
from fleetfed.models.sensors import description
from fleetfed.shared.model.table import read_weights, write_weights

START = 1_900_000_000
WINDOW = 8
CHANNELS = """
channels.flow = { unit = "l/min", range = [0, 300], max_gap = 3 }
channels.current = { unit = "A", range = [0, 40], max_gap = 3 }
"""
_EXTRA = {"detector": "", "forecaster": "horizon = 2", "classifier": 'classes = ["normal", "worn"]'}


def describe(directory: Path, kind: str = "detector", period: float = 1) -> Path:
    path = directory / "pumps.toml"
    channels = CHANNELS.replace("max_gap = 3", f"max_gap = {3 * max(period, 1)}")
    path.write_text(f'model = "{kind}"\nperiod = {period}\nwindow = {WINDOW}\n{_EXTRA[kind]}{channels}')
    return path


@cache
def model(kind: str = "detector", period: float = 1) -> BuiltModel:
    with tempfile.TemporaryDirectory() as directory:
        return description.build(describe(Path(directory), kind, period))


def scaled(built: BuiltModel, factor: float) -> BuiltModel:
    """Return another version of a model."""
    file = bytearray(built.data)
    write_weights(file, built.card.table, factor * read_weights(built.data, built.card.table))
    return replace(built, data=bytes(file))


def autoencoder() -> BuiltModel:
    """Return a user's detector of the same channels, which can be trained. It returns zeros at first."""
    built = scaled(model(), 0)
    return replace(built, card=replace(built.card, is_local_detector=False))


def rows(count: int, size: float = 100, seed: int = 0) -> Any:
    """Return flow and current, each with 1 % noise."""
    return (np.array([size, size / 10]) * np.random.default_rng(seed).normal(1, 0.01, (count, 2))).astype(np.float32)


def windows_of(values: Any) -> Any:
    return np.stack([values[start : start + WINDOW] for start in range(len(values) - WINDOW + 1)])


def first_day(windows: Any) -> Any:
    """Return the built-in forecaster's inputs for a machine that has no earlier day."""
    return np.concatenate([windows[:, [-1] * 6], windows], axis=1)


def write_log(path: Path, values: Any, labels: Any = None) -> Path:
    path.parent.mkdir(exist_ok=True)
    lines = (f"{START + n},{a},{b},{labels[n] if labels else ''}\n" for n, (a, b) in enumerate(values.tolist()))
    path.write_text("time,flow,current,label\n" + "".join(lines))
    return path
