"""Covers that each command which reads tables takes their encoding."""

from __future__ import annotations

from pathlib import Path

import numpy as np
import pytest

from fleetfed.cli.app import run
from fleetfed.cli.options.servers import read_inputs


@pytest.fixture
def table(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> str:
    monkeypatch.chdir(tmp_path)
    rng = np.random.default_rng(0)
    rows = "".join(",".join(f"{value:.2f}" for value in rng.random(64)) + f",{n % 10}\n" for n in range(40))
    # Without their encoding, these names are not distinct.
    text = ",".join(f"{letter}{n}" for letter in "äö" for n in range(32)) + ",label\n" + rows
    Path("data").mkdir()
    for name in "abc":
        Path(f"data/{name}.csv").write_text(text, encoding="cp1252")
    assert run(["model", "build", "digits"]) == 0
    return text


@pytest.mark.usefixtures("table")
@pytest.mark.parametrize(
    "command",
    [
        "data describe data",
        "simulate digits data --rounds 1",
        "model check models/digits.tflite --data data",
        "model export models/digits.tflite --data data/a.csv --out small.tflite",
    ],
)
def test_command_names_the_option_and_takes_it(command: str, capsys: pytest.CaptureFixture[str]) -> None:
    assert run(command.split()) == 2
    assert "--encoding" in capsys.readouterr().err
    assert run([*command.split(), "--encoding", "windows-1252"]) == 0


def test_validation_table_of_an_invitation_is_converted_to_utf8(table: str) -> None:
    assert read_inputs("digits", Path("data/a.csv"), encoding="windows-1252")["validation.csv"] == table.encode()
