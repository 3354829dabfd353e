"""The trainer that ``device.toml`` selects."""

from __future__ import annotations

import sys
from pathlib import Path

import pytest

from fleetfed.device.config import DeviceConfig, DeviceEndpoint
from fleetfed.device.training.factory import make_trainer
from fleetfed.shared.errors import ConfigError


@pytest.mark.parametrize(
    ("text", "says"),
    [
        ("", "no function 'factory'"),
        ("def factory(settings): return 5", "int must define prepare.. and train.."),
        ("def factory(settings): raise OSError('no port')", "OSError: no port"),
    ],
)
def test_invalid_custom_trainer_raises_config_error(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, text: str, says: str
) -> None:
    monkeypatch.syspath_prepend(str(tmp_path))
    (tmp_path / "odd_trainer.py").write_text(text)
    sys.modules.pop("odd_trainer", None)
    with pytest.raises(ConfigError, match=says):
        make_trainer(
            DeviceConfig(
                identity=tmp_path,
                state=tmp_path,
                broker=DeviceEndpoint(host="localhost"),
                trainer="odd_trainer:factory",
            )
        )
