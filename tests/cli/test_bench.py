"""`fleetfed bench` on a few digits in the form of MNIST."""

from __future__ import annotations

import json
from pathlib import Path

import pytest

from fleetfed.cli import app
from tests.sdk.simulation.papers.test_datasets import write_mnist


@pytest.mark.slow
@pytest.mark.smoke
def test_the_papers_result_is_shown_and_finished_rows_are_cached(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    write_mnist(tmp_path / "mnist.npz")
    command = ["bench", "flox", f"--data={tmp_path / 'mnist.npz'}", f"--out={tmp_path}"]
    command += ["--set=rounds=2", "--set=epochs=2"]
    assert app.run([*command, "--json"]) == 0
    (row,) = json.loads(capsys.readouterr().out)["fashion"].values()
    assert sum(row["examples"]) == 2 * 2 * 200
    assert app.run(command) == 0
    printed = capsys.readouterr()
    assert printed.err.count("already measured") == 1
    assert "| The paper | 86 %" in printed.out
    assert "changed by --set" in printed.out
    assert (tmp_path / "fashion.md").read_text() in printed.out
    assert (tmp_path / "fashion.png").read_bytes().startswith(b"\x89PNG")


def test_missing_data_or_unknown_table_error_gives_a_remedy(capsys: pytest.CaptureFixture[str]) -> None:
    assert app.run(["bench", "wearables", "--data=nowhere.zip"]) == 2
    assert app.run(["bench", "flox", "--table=clients"]) == 2
    said = capsys.readouterr().err
    assert "archive.ics.uci.edu" in said
    assert "Available tables: fashion" in said
