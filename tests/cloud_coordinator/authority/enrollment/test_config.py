"""Reading ``enroll.toml``."""

from __future__ import annotations

from pathlib import Path

import pytest

from fleetfed.cloud_coordinator.authority.enrollment.config import load
from fleetfed.shared.errors import ConfigError

REQUIRED = 'identity = "identity"\nstate = "state"\nauthority = "authority"\n'


def test_relative_paths_resolve_against_the_service_directory(tmp_path: Path) -> None:
    (tmp_path / "enroll.toml").write_text(REQUIRED + '[broker]\nout = "files"\n')
    settings = load(tmp_path)
    assert settings.broker is not None
    assert (settings.state, settings.broker.out) == (tmp_path / "state", tmp_path / "files")


def test_missing_config_error_suggests_the_init_command(tmp_path: Path) -> None:
    with pytest.raises(ConfigError, match="fleetfed join"):
        load(tmp_path)


@pytest.mark.parametrize(
    ("text", "setting"),
    [
        ("days = 36501", "days"),
        ("[limits]\nper_address = 0", "per_address"),
        ('[broker]\nout = "files"\ntopic_prefix = "lab/#"', "topic_prefix"),
    ],
)
def test_invalid_setting_error_names_the_setting(tmp_path: Path, text: str, setting: str) -> None:
    (tmp_path / "enroll.toml").write_text(REQUIRED + text)
    with pytest.raises(ConfigError, match=rf"\b{setting}\b"):
        load(tmp_path)
