"""Every command that trains takes the same options."""

from __future__ import annotations

import shlex
from typing import Any

import click
import pytest

from fleetfed.cli.options.training import training_options
from fleetfed.shared.errors import ConfigError


@click.command()
@training_options()
def command(settings: dict[str, Any]) -> dict[str, Any]:
    return settings


def table_of(line: str) -> dict[str, Any]:
    return command.main(shlex.split(line), standalone_mode=False)


@pytest.mark.parametrize(
    "line", ["--epochs 3", "--set epochs=3", "--set training.epochs=3", "--epochs 2 --set training.epochs=3"]
)
def test_an_option_and_both_forms_of_its_setting_give_the_same_table(line: str) -> None:
    assert table_of(line) == {"training": {"epochs": 3}}


def test_omitted_options_set_nothing() -> None:
    assert table_of("") == {}
    assert table_of("--target 0 --mode plain") == {"target": 0, "aggregation": {"mode": "plain"}}


def test_epsilon_is_not_taken_for_adams() -> None:
    assert table_of("--set epsilon=1") == {"epsilon": 1}


def test_a_value_in_place_of_a_table_is_rejected() -> None:
    with pytest.raises(ConfigError, match="`training` must be a dictionary"):
        table_of("--set training=3")
