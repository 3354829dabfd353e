"""MNIST for the benchmarks that train."""

from __future__ import annotations

import argparse
from pathlib import Path

import numpy as np

from fleetfed.shared.data.dataset import Dataset


def parser(description: str | None) -> argparse.ArgumentParser:
    """Return a parser whose first argument is the path of MNIST."""
    made = argparse.ArgumentParser(description=description, formatter_class=argparse.RawDescriptionHelpFormatter)
    made.add_argument("mnist", type=Path, help="a .npz file with the arrays x_train, y_train, x_test and y_test")
    return made


def load(path: Path, part: str, *, small: bool = False) -> Dataset:
    """Return ``train`` or ``test`` as float32 of shape (n, 28, 28, 1), or averaged to (n, 8, 8, 1) if ``small``."""
    with np.load(path) as data:
        x, y = data[f"x_{part}"][..., None], data[f"y_{part}"].astype(np.int32)
    if small:
        x = x[:, 2:26, 2:26].reshape(-1, 8, 3, 8, 3, 1).mean(axis=(2, 4), dtype=np.float32)
    return Dataset(x.astype(np.float32) / 255, y)
