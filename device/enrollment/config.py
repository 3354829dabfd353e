"""``enroll.toml`` in the identity directory, which tells the device where to renew its certificate."""

from __future__ import annotations

import tomllib
from dataclasses import dataclass
from pathlib import Path
from typing import Final

from fleetfed.shared import toml_text
from fleetfed.shared.errors import ConfigError
from fleetfed.shared.system.files import write_atomic

CONFIG_FILE: Final = "enroll.toml"


@dataclass(frozen=True, slots=True, kw_only=True)
class EnrollmentConfig:
    """The content of ``enroll.toml``.

    Attributes:
        url: URL of the enrollment service; empty if requests and answers are carried as files.
        hardware: name of the hardware; empty for the result of `hardware_name`.
    """

    url: str = ""
    hardware: str = ""

    @classmethod
    def load(cls, directory: Path) -> EnrollmentConfig:
        """Read the file in an identity directory; all settings are empty if the identity was not enrolled.

        Raises:
            ConfigError: the file is corrupt.
        """
        path = directory / CONFIG_FILE
        try:
            table = tomllib.loads(path.read_text("utf-8-sig"))
        except FileNotFoundError:
            return cls()
        except (OSError, tomllib.TOMLDecodeError) as error:
            raise ConfigError(f"{path}: {error}") from error
        return cls(url=str(table.get("url", "")), hardware=str(table.get("hardware", "")))

    def save(self, directory: Path) -> None:
        """Write the file into an identity directory."""
        text = toml_text.dumps({"url": self.url, "hardware": self.hardware})
        write_atomic(directory / CONFIG_FILE, text.encode())
