from __future__ import annotations

from pathlib import Path

import numpy as np
import pytest
from fleetfed_testing.object_detectors import original

from fleetfed.cli.app import run
from fleetfed.models.loader import SourceKind, source_kind


@pytest.mark.parametrize(("name", "remedy"), [("net.onnx", "onnx2tf -i net.onnx"), ("net.pt", "litert_torch.convert")])
@pytest.mark.parametrize(
    "line",
    [
        "model build {}",
        "model check {}",
        "init acme --hub localhost --model {}",
        "simulate {} data.npz",
        "quickstart {} data.npz",
    ],
)
def test_command_names_the_converter_for_a_file_of_another_framework(
    line: str, name: str, remedy: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture
) -> None:
    monkeypatch.chdir(tmp_path)
    Path(name).touch()
    np.savez("data.npz", x=np.ones((100, 3)), y=np.arange(100) % 2)
    assert run(line.format(name).split()) != 0
    assert remedy in " ".join(capsys.readouterr().err.split())


@pytest.mark.parametrize("name", ["model", "model.bin", "model.TFLITE", "model.h5", "model.pt"])
def test_tflite_file_is_recognized_by_its_bytes(tmp_path, name):
    (tmp_path / name).write_bytes(original("ssd"))
    assert source_kind(tmp_path / name) is SourceKind.ORDINARY_TFLITE
