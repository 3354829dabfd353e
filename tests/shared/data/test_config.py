"""The ``[data]`` table."""

from __future__ import annotations

from pathlib import Path

import pytest

from fleetfed.shared import config
from fleetfed.shared.data.config import DataConfig
from fleetfed.shared.errors import ConfigError


def test_data_config_rejects_conflicting_settings_and_resolves_the_path(tmp_path: Path) -> None:
    with pytest.raises(ConfigError, match="remove one"):
        config.build(DataConfig, {"path": "a.npz", "function": "m:f"}, where="device.toml")
    with pytest.raises(ConfigError, match="`labels` is set but `path` is not"):
        config.build(DataConfig, {"labels": "a"}, where="device.toml")
    built = config.build(DataConfig, {"path": "a.npz"}, where="device.toml", base=tmp_path)
    assert built.path == tmp_path / "a.npz"
