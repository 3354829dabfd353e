from __future__ import annotations

import hashlib
import subprocess
import sys
from pathlib import Path

import numpy as np
import pytest

from fleetfed.device.serving.directory import ReleaseDirectory
from fleetfed.device.serving.release import describe
from fleetfed.device.storage.records import HeldModel
from fleetfed.models import zoo
from fleetfed.shared.model.runtime.interpreter import Model

ROOT = Path(__file__).parents[2]


@pytest.mark.long
def test_the_example_classifies_with_the_released_model(tmp_path: Path) -> None:
    ready = zoo.load("digits", seed=1)
    (tmp_path / "file").write_bytes(ready.data)
    held = HeldModel(version=4, sha256=hashlib.sha256(ready.data).digest(), card=bytes(16))
    about = describe(held, ready.card, np.empty(0))
    ReleaseDirectory(tmp_path / "release").put(tmp_path / "file", ready.card.encode(), about)
    x = np.random.default_rng(1).random((5, *ready.card.input_shape), dtype=np.float32)
    np.savez(tmp_path / "data.npz", x=x)
    program: list[str | Path] = [
        sys.executable,
        ROOT / "examples" / "classify.py",
        tmp_path / "data.npz",
        tmp_path / "release",
    ]
    said = subprocess.run(program, capture_output=True, text=True, check=True).stdout.splitlines()
    with Model(ready.data, ready.card) as model:
        assert said == [f"{each} (version 4)" for each in model.infer(x).argmax(axis=1)]
