"""Where commands and the Python API look for the operator's configuration."""

from __future__ import annotations

import re
from pathlib import Path

import pytest

from fleetfed.sdk.fleet import Fleet
from fleetfed.shared.control.operator_file import find_operator_file, user_operator_file
from fleetfed.shared.errors import ConfigError


def test_each_place_takes_precedence_over_the_later_ones(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    own = user_operator_file()
    with pytest.raises(ConfigError, match=re.escape(f"{own} does not exist. Create a fleet with `fleetfed init`")):
        Fleet()
    assert find_operator_file() is None
    own.parent.mkdir(parents=True)
    own.touch()
    assert find_operator_file() == own
    with pytest.raises(ConfigError, match=re.escape(f"{own}: identity")):
        Fleet()
    Path("operator.toml").touch()
    assert find_operator_file() == Path("operator.toml")
    monkeypatch.setenv("FLEETFED_CONFIG", "missing.toml")
    assert find_operator_file() == Path("missing.toml")
    assert find_operator_file("given.toml") == Path("given.toml")


@pytest.mark.parametrize(("value", "base"), [("/xdg", "/xdg"), ("", "/home/a/.config"), ("xdg", "/home/a/.config")])
def test_xdg_config_home_counts_only_if_absolute(value: str, base: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("HOME", "/home/a")
    monkeypatch.setenv("XDG_CONFIG_HOME", value)
    assert user_operator_file() == Path(base, "fleetfed/operator.toml")
