"""Text that the Python API and the command line share."""

from __future__ import annotations

from pathlib import Path

import pytest

from fleetfed.shared.system.output import command_name, format_size


@pytest.mark.parametrize(("path", "shown"), [("", ".venv/bin/fleetfed"), ("{here}", "fleetfed")])
def test_command_name_includes_its_directory_when_not_on_path(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, path: str, shown: str
) -> None:
    (tmp_path / "fleetfed").touch(mode=0o755)
    monkeypatch.setenv("PATH", path.format(here=tmp_path) or "/nowhere")
    monkeypatch.setattr("sys.argv", [".venv/bin/fleetfed", "demo"])
    assert command_name() == shown


@pytest.mark.parametrize(
    ("count", "text"),
    [(0, "0 B"), (999, "999 B"), (1000, "1.0 kB"), (1_260_000, "1.3 MB"), (10**9, "1.0 GB"), (5 * 10**12, "5000.0 GB")],
)
def test_sizes_have_decimal_units_up_to_gigabytes(count: int, text: str) -> None:
    assert format_size(count) == text
