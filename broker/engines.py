"""Third-party brokers for larger fleets, and how their permissions are generated from the inventory."""

from __future__ import annotations

from enum import StrEnum
from pathlib import Path
from typing import Final

from fleetfed.broker.aws import render_policies
from fleetfed.broker.inventory import Inventory
from fleetfed.broker.rabbitmq import DEFINITIONS_DIRECTORY, render_definitions
from fleetfed.shared.errors import ConfigError
from fleetfed.shared.system.files import write_atomic

_FILE_MODE: Final = 0o644
"""The files are world-readable, because the broker runs as another user and they have no secrets."""


class Engine(StrEnum):
    """A supported third-party broker."""

    MOSQUITTO = "mosquitto"
    RABBITMQ = "rabbitmq"
    AWS_IOT = "aws-iot"


def render_permissions(engine: Engine, inventory: Inventory, directory: Path, *, arn: str = "") -> list[Path]:
    """Write the permissions for RabbitMQ or AWS into ``directory``; return the files in load order.

    ``arn`` is for AWS only, see `render_policies`.

    Raises:
        ConfigError: the directory cannot be written, or the broker cannot express the inventory's permissions.
    """
    if engine is Engine.RABBITMQ:
        files = {directory / DEFINITIONS_DIRECTORY / name: text for name, text in render_definitions(inventory).items()}
    else:
        assert engine is Engine.AWS_IOT, engine
        files = {directory / name: text for name, text in render_policies(inventory, arn).items()}
    try:
        for path, text in files.items():
            path.parent.mkdir(parents=True, exist_ok=True)
            # Write atomically, so that a broker that reloads meanwhile never reads a partial list of users.
            write_atomic(path, text.encode())
            path.chmod(_FILE_MODE)
    except OSError as error:
        raise ConfigError(f"cannot write to {directory}: {error.strerror}") from error
    return list(files)
