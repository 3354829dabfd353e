"""Run `fleetfed-device label`."""

from __future__ import annotations

import os
import signal
import socket
import sys
from contextlib import suppress
from pathlib import Path

from fleetfed.device.labeling.desk import Desk
from fleetfed.device.labeling.server import HOST, Server
from fleetfed.device.storage.store import peek_latest_model
from fleetfed.shared.data.config import DataConfig
from fleetfed.shared.errors import ConfigError, RemoteProtocolError
from fleetfed.shared.model.card import ModelCard
from fleetfed.shared.system import console


def read_card(model: Path) -> ModelCard:
    """Return the card beside a model file, or in a release directory. Raise `ConfigError` if there is none."""
    file = model / "model.card" if os.path.isdir(model) else model.with_suffix(".card")
    try:
        return ModelCard.decode(file.read_bytes())
    except (OSError, RemoteProtocolError) as error:
        remedy = (
            "Pass --model with the device's release directory, or with the .tflite that `fleetfed model build` wrote"
        )
        raise ConfigError(f"cannot read the model's classes from {file}: {error}. {remedy}") from error


def card_of_device(state: Path) -> ModelCard:
    """Return the card of the model that a device trains. Another user may be able to read only the release."""
    latest = peek_latest_model(state)
    return latest[1] if latest else read_card(state / "release" / "model.card")


def serve(config: DataConfig, card: ModelCard, port: int) -> None:
    """Serve the page until the command is stopped. Raise `ConfigError` as `Desk` does, or if the port is taken."""
    desk = Desk(config, card)
    try:
        server = Server(desk, port)
    except (OSError, OverflowError) as error:
        raise ConfigError(f"cannot listen on port {port}: {error}. Pass another with --port") from error
    for number in (signal.SIGTERM, signal.SIGHUP):
        signal.signal(number, signal.default_int_handler)
    console.print_lines(
        f"Label the inputs in {desk.path} for {card.name} at {server.address}",
        f"From another machine, first run: ssh -N -L {server.port}:{HOST}:{server.port} {socket.gethostname()}",
        "Each label is saved at once. Press Ctrl-C when you are done.",
    )
    sys.stdout.flush()
    with server, suppress(KeyboardInterrupt):
        server.serve_forever()
    # The lock is kept, so that the process does not exit in the middle of a label.
    server.lock.acquire()
    desk.request_next_input(False)
