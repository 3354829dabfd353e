"""``enroll.toml`` in the identity directory."""

from __future__ import annotations

from pathlib import Path

import pytest

from fleetfed.device.enrollment.config import CONFIG_FILE, EnrollmentConfig
from fleetfed.shared.errors import ConfigError


@pytest.mark.parametrize("hardware", ["SN-1", 'a "b" \\ c\nurl = "x"', "Küche", "\U0001f321", "\x7f"], ids=ascii)
def test_any_hardware_name_round_trips_through_the_config_file(tmp_path: Path, hardware: str) -> None:
    config = EnrollmentConfig(url="https://enroll.example.org", hardware=hardware)
    config.save(tmp_path)
    assert EnrollmentConfig.load(tmp_path) == config


def test_missing_config_loads_defaults_and_corrupt_config_is_rejected(tmp_path: Path) -> None:
    assert EnrollmentConfig.load(tmp_path) == EnrollmentConfig()
    (tmp_path / CONFIG_FILE).write_text("url =")
    with pytest.raises(ConfigError, match=CONFIG_FILE):
        EnrollmentConfig.load(tmp_path)
