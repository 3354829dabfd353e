"""README's deployed example: five cameras that have trained an imported int8 file for a few rounds."""

from __future__ import annotations

import shutil
from pathlib import Path

from tests.vectors.stored.processes import Processes, read_json

EXAMPLE = Path("examples/deployed").absolute()
"""The writer runs in the released commit's directory."""


def write(directory, *, rehearse):
    for name in ("app.py", "digits_int8.tflite"):
        shutil.copy(EXAMPLE / name, directory)
    with Processes(directory) as example:
        example.python(str(EXAMPLE / "make_data.py"), "20")
        example.run(f"model build digits_int8.tflite --examples samples {'--rehearse' * rehearse} --out built")
        example.run(f"quickstart built/digits_int8.tflite cameras --rounds 4 {'--epochs 8' * rehearse}")
    shutil.rmtree(directory / "samples")
    assert read_json(directory / "fleet/camera-1/state/release/model.json")["version"] > 1
    return {}
