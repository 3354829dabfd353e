"""A fleet from `fleetfed init` in the working directory. Of its services, only the enrollment service runs."""

from __future__ import annotations

import asyncio
import functools
import threading
from collections.abc import Iterator
from contextlib import closing
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

from fleetfed.cloud_coordinator.authority.enrollment.config import load
from fleetfed.cloud_coordinator.authority.enrollment.enroller import Enroller
from fleetfed.cloud_coordinator.authority.enrollment.service import EnrollService
from fleetfed.sdk.client import trust_exchange
from fleetfed.sdk.client.control import ControlClient
from fleetfed_testing.brokers import free_port
from fleetfed_testing.command_line import call
from fleetfed_testing.waiting import wait_until


class JoinedHub:
    """Runs commands in this process, with ``--json``."""

    def __init__(self, capsys: pytest.CaptureFixture[str]) -> None:
        self._capsys = capsys
        self.run(f"init acme --hub 127.0.0.1 --model digits --port {free_port()} --broker-port {free_port()} --dir .")
        self.run("join hub.invitation --dir hub")
        self.enroller = Enroller(replace(load(Path("hub/enroller").absolute()), host="127.0.0.1"))

    def run(self, line: str, code: int = 0) -> Any:
        """Return the output of a command, which must exit with ``code``."""
        found, answer = call(self._capsys, *line.split())
        assert found == code, answer
        return answer

    def fails(self, line: str, code: int = 2) -> str:
        """Return the error message of a command."""
        return self.run(line, code)["detail"]

    def invite(self, options: str = "") -> str:
        """Return a new invitation for devices."""
        return self.run(f"invite device {options}")["invitation"]


def key_files() -> dict[Path, bytes]:
    """Return the content of the key directory, without its lock files."""
    return {path: path.read_bytes() for path in Path("keys").rglob("[!.]*") if path.is_file()}


@pytest.fixture
def hub(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]) -> Iterator[JoinedHub]:
    """A hub that serves HTTPS. Commands give up on the absent coordinator at once."""
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(trust_exchange, "ControlClient", functools.partial(ControlClient, timeout=0.05))
    made = JoinedHub(capsys)
    service = EnrollService(made.enroller, made.enroller.settings)
    with closing(made.enroller), closing(asyncio.new_event_loop()) as loop:
        thread = threading.Thread(target=loop.run_until_complete, args=[service.run()])
        thread.start()
        try:
            wait_until((made.enroller.settings.state / "status.json").exists)
            capsys.readouterr()
            yield made
        finally:
            loop.call_soon_threadsafe(service.stop)
            thread.join()
