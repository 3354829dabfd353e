"""The options that several commands share."""

from __future__ import annotations

from pathlib import Path

import click
import pytest
from click.testing import CliRunner

from fleetfed.cli.options.common import directory_option, operator_option


@click.command()
@directory_option("keys", "Output directory.")
@operator_option("it asks the coordinator")
def command(directory: Path, operator: Path | None) -> None:
    print(directory, operator)


@pytest.mark.parametrize(
    ("arguments", "variable", "printed"),
    [([], None, "keys None"), (["--dir", "new"], "a.toml", "new a.toml"), (["-c", "b.toml"], "a.toml", "keys b.toml")],
)
def test_the_option_takes_precedence_over_the_environment(
    arguments: list[str], variable: str | None, printed: str
) -> None:
    assert CliRunner().invoke(command, arguments, env={"FLEETFED_CONFIG": variable}).output.strip() == printed


def test_path_options_reject_the_wrong_file_type(tmp_path: Path) -> None:
    for arguments in (["--dir", __file__], ["--config", str(tmp_path)]):
        assert CliRunner().invoke(command, arguments).exit_code == 2
