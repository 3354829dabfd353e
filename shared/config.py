"""Load TOML configuration files into frozen dataclasses; errors name the file, the key and the remedy.

Annotations of the dataclass are the schema, see `fleetfed.shared.schema`.
"""

from __future__ import annotations

import tomllib
from collections.abc import Mapping
from pathlib import Path
from typing import Any, TypeVar

from fleetfed.shared import schema
from fleetfed.shared.errors import ConfigError
from fleetfed.shared.schema import SchemaError

T = TypeVar("T")


def load(cls: type[T], path: Path, *, defaults: Mapping[str, Any] | None = None) -> T:
    """Read a TOML file as ``cls``; relative paths in it are resolved from the file's directory.

    Args:
        cls: a dataclass.
        path: the file to read.
        defaults: values for settings that ``cls`` requires and the file does not have.

    Raises:
        ConfigError: the file is invalid. The message names the file, the key and the fix.
    """
    return build(cls, {**(defaults or {}), **read(path)}, where=str(path), base=path.parent)


def read(path: Path) -> dict[str, Any]:
    """Read a TOML file.

    Raises:
        ConfigError: it is missing or invalid.
    """
    try:
        return tomllib.loads(path.read_text("utf-8-sig"))
    except FileNotFoundError as error:
        raise ConfigError(f"{path}: {error.strerror}; specify the configuration file with --config") from error
    except OSError as error:
        raise ConfigError(f"{path}: {error.strerror}") from error
    except UnicodeDecodeError as error:
        raise ConfigError(f"{path} is not UTF-8 text; save it as UTF-8 or recreate it") from error
    except tomllib.TOMLDecodeError as error:
        raise ConfigError(f"{path} is not valid TOML: {error}") from error


def build(cls: type[T], table: dict[str, Any], *, where: str, base: Path = Path()) -> T:
    """Build ``cls`` from a table.

    Args:
        cls: a dataclass.
        table: parsed TOML.
        where: the file's name, for messages.
        base: the directory that relative `Path` values are resolved from.

    Raises:
        ConfigError: the table is invalid. The message names the file, the key and the fix.
    """
    try:
        return schema.build(cls, table, directory=base)
    except SchemaError as error:
        raise ConfigError(f"{where}: {error}") from error
