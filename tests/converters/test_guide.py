"""Covers `docs/how-to/convert.md`, and the import of what litert-torch and onnx2tf write."""

from __future__ import annotations

import importlib.util
import re
import shutil
import subprocess
from pathlib import Path
from typing import Any

import numpy as np
import pytest
from fleetfed_testing.documents import ROOT, Reader, steps

import fleetfed
from fleetfed.models.formats import reject_other_formats
from fleetfed.shared.errors import ConfigError
from fleetfed.shared.model.runtime.interpreter import Model

pytestmark = pytest.mark.converters

GUIDE = ROOT / "docs" / "how-to" / "convert.md"
TORCH_ENV, ONNX_ENV = ROOT / ".venv-litert-torch", ROOT / ".venv-onnx2tf"
BIASES = {"lenet": 4, "conv1d": 3, "gru": 3, "transformer": 4}
"""The number of each module's biases that are not zero."""


@pytest.fixture(scope="module")
def exported(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """A directory with the files of `export_modules.py`."""
    directory = tmp_path_factory.mktemp("exported")
    script = Path(__file__).with_name("export_modules.py")
    subprocess.run([TORCH_ENV / "bin" / "python", script], cwd=directory, check=True)
    return directory


@pytest.fixture
def directory(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """The reader's directory, with both environments."""
    # A converter takes minutes on a busy machine.
    monkeypatch.setattr("fleetfed_testing.documents.PATIENCE", 600)
    (tmp_path / "torch-env").symlink_to(TORCH_ENV)
    (tmp_path / "onnx-env").symlink_to(ONNX_ENV)
    return tmp_path


def follow(reader: Reader, first: str, last: str) -> None:
    for step in steps(GUIDE, first=first, last=last):
        reader.follow(step)


def load(path: Path) -> dict[str, Any]:
    with np.load(path) as file:
        return dict(file)


def accuracy(run: fleetfed.Run, directory: Path) -> float:
    test = load(directory / "test.npz")
    return float(np.mean(run.predict(test["x"]).argmax(1) == test["y"]))


def command_in_the_error(name: str) -> str:
    with pytest.raises(ConfigError) as raised:
        reject_other_formats(name)
    return re.findall(r"`(.+?)`", str(raised.value))[0]


def test_untrained_pytorch_module_learns_in_a_fleet_without_pytorch(directory: Path) -> None:
    # The fleet's processes run in this environment.
    assert not [name for name in ("torch", "onnx", "tensorflow") if importlib.util.find_spec(name)]
    with Reader(directory) as reader:
        follow(reader, "", "## From ONNX")
        follow(reader, "## Train", "")
    assert command_in_the_error("a.pt").partition(".export")[0] in (directory / "convert.py").read_text()
    assert accuracy(fleetfed.build(directory / "built" / "digits.tflite"), directory) < 0.3
    assert accuracy(fleetfed.build(directory / "trained.tflite"), directory) > 0.8


def test_untrained_onnx_file_learns(directory: Path, exported: Path) -> None:
    shutil.copy(exported / "digits.onnx", directory)
    with Reader(directory) as reader:
        follow(reader, "", "## From PyTorch")
        follow(reader, "## From ONNX", "## Train")
    run = fleetfed.simulate(directory / "built" / "digits.tflite", directory / "devices", 20, progress=False)
    assert accuracy(run, directory) > 0.8


@pytest.mark.parametrize("name", BIASES)
@pytest.mark.parametrize("converter", ["litert-torch", "onnx2tf"])
def test_imported_model_has_pytorchs_loss_and_gradient(converter: str, name: str, exported: Path) -> None:
    path, saved = exported / f"{name}.tflite", load(exported / f"{name}.npz")
    if converter == "onnx2tf":
        command = f"PATH={ONNX_ENV}/bin:$PATH {command_in_the_error(f'{name}.onnx')}"
        subprocess.run(command, shell=True, cwd=exported, check=True)
        path = exported / "converted" / f"{name}_float32.tflite"
    run = fleetfed.build(path, objective="classification")
    model, x = Model(run.model, run.card), saved["x"]
    if run.card.inputs[0].shape != x.shape[1:]:
        x = np.moveaxis(x, 1, -1)
    loss, gradient = model.gradients(np.ascontiguousarray(x), saved["y"], np.ones(len(x), np.float32))
    assert loss == pytest.approx(saved["loss"], rel=1e-5)
    # A weight times its gradient does not change when a converter transposes a kernel, or folds a scale into it.
    products = model.get_weights() * gradient
    found: list[float] = []
    for slot, part in zip(run.card.tensors, run.card.table.splits(), strict=True):
        if len(slot.shape) > 1:
            found.extend(products[part])
    wanted = np.sort(saved["products"])
    assert len(found) == len(wanted)
    assert sum(slot.name.endswith("/bias") for slot in run.card.tensors) >= BIASES[name]
    assert run.card.optimizer is not None
    assert run.card.optimizer.learning_rate == pytest.approx(0.001)
    assert np.linalg.norm(np.sort(found) - wanted) < 1e-4 * np.linalg.norm(wanted)
