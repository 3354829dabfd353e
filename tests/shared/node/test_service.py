"""The frame of every long-running member, with a member that does nothing."""

from __future__ import annotations

import asyncio
import json
import os
import signal
import threading
from collections.abc import Coroutine
from pathlib import Path
from typing import Any, Self

import pytest
from fleetfed_testing.signed_fleet import SignedFleet
from fleetfed_testing.waiting import PATIENCE, eventually

from fleetfed.shared.errors import ConfigError
from fleetfed.shared.monitoring.catalog import MetricSource
from fleetfed.shared.monitoring.config import MonitoringConfig
from fleetfed.shared.monitoring.samples import Samples
from fleetfed.shared.node.service import STATUS_FILE, Service, run_program
from fleetfed.shared.system import health
from fleetfed.shared.system.files import lock_directory, write_unsynced
from fleetfed.shared.system.state_directory import FORMAT_MARKER_FILE, check_format, task_directory
from fleetfed.shared.trust.certificates import Role
from fleetfed.shared.wire.readiness import NotReady


class Idler(Service):
    """A service that only notes what the frame asks of it."""

    def __init__(self, state: Path) -> None:
        certificate = SignedFleet().identity("g-north", Role.GATEWAY).certificate
        super().__init__("gateway", certificate, state, MonitoringConfig())
        self.directory = state
        self.story: list[str] = []
        self.reason = "not connected"
        self.failure: Exception | None = None

    async def start(self) -> list[Coroutine[Any, Any, None]]:
        self.story.append("start")
        return [self._work()]

    async def _work(self) -> None:
        if self.failure is not None:
            raise self.failure
        try:
            await asyncio.Event().wait()
        finally:
            self.story.append("cancelled")

    async def say_goodbye(self) -> None:
        self.story.append("goodbye")

    async def close(self) -> None:
        self.story.append("close")

    def not_ready(self) -> NotReady:
        return NotReady(self.reason)

    def status(self) -> dict[str, object]:
        return {"story": self.story}

    def collect(self) -> Samples:
        return Samples(MetricSource.GATEWAY)

    def make_task(self, name: str) -> Self:
        return type(self)(task_directory(self.directory, name))

    def written(self) -> dict[str, Any]:
        path = self.directory / STATUS_FILE
        return dict(json.loads(path.read_text())) if path.exists() else {}


@pytest.mark.long
async def test_service_writes_its_status_and_shuts_down_gracefully(tmp_path: Path) -> None:
    idler = Idler(tmp_path)
    running = asyncio.create_task(idler.run())
    await eventually(lambda: idler.written().get("not_ready_reason") == "not connected")
    idler.reason = ""
    idler.set_connected(True)
    await eventually(lambda: not idler.written()["not_ready_reason"])
    idler.stop()
    await running
    assert idler.story == ["start", "goodbye", "cancelled", "close"]
    last = idler.written()
    assert last["story"] == idler.story
    assert (last["role"], last["id"], last["pid"]) == ("gateway", "g-north", os.getpid())


async def test_a_task_that_is_added_to_a_running_process_gets_the_format_marker(tmp_path: Path) -> None:
    check_format(tmp_path, replaceable=["journal.db"])
    service = Idler(tmp_path)
    service.task_names = ("camera",)
    service.stop()
    await service.run()
    assert (tmp_path / "tasks" / "camera" / FORMAT_MARKER_FILE).read_bytes() == (
        tmp_path / FORMAT_MARKER_FILE
    ).read_bytes()


@pytest.mark.long
async def test_idle_service_stays_healthy_and_rewrites_its_status_only_after_a_change(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(health, "HEARTBEAT_SECONDS", 0.01)
    monkeypatch.setattr("fleetfed.shared.node.service.peak_mb", lambda: 1.0)
    idler = Idler(tmp_path)
    running = asyncio.create_task(idler.run())
    await eventually(lambda: bool(idler.written()))
    first, touched = idler.written(), health.read(tmp_path / "status.json")["updated"]
    await eventually(lambda: health.read(tmp_path / "status.json")["updated"] > touched)
    assert idler.written() == first
    idler.reason = ""
    await eventually(lambda: not idler.written()["not_ready_reason"])
    idler.stop()
    await running


async def test_failing_task_stops_the_service_without_graceful_disconnect(tmp_path: Path) -> None:
    idler = Idler(tmp_path)
    idler.failure = RuntimeError("broken")
    with pytest.raises(ExceptionGroup) as caught:
        await idler.run()
    assert caught.value.exceptions == (idler.failure,)
    assert idler.story == ["start", "close"]


async def test_final_status_is_written_after_a_pending_slow_write(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    started, released, stories = threading.Event(), threading.Event(), []

    def write(path: Path, data: bytes) -> None:
        if not started.is_set():
            started.set()
            released.wait(PATIENCE)
        write_unsynced(path, data)
        stories.append(json.loads(data)["story"])

    monkeypatch.setattr("fleetfed.shared.node.service.write_unsynced", write)
    idler = Idler(tmp_path)
    running = asyncio.create_task(idler.run())
    await eventually(started.is_set)
    idler.stop()
    await eventually(lambda: "close" in idler.story)
    released.set()
    await running
    assert stories == [["start"], idler.story]


async def test_an_unwritable_status_does_not_hide_the_error(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    idler = Idler(tmp_path / "missing")
    idler.failure = RuntimeError("broken")
    with pytest.raises(ExceptionGroup) as caught:
        await idler.run()
    assert caught.value.exceptions == (idler.failure,)
    assert "cannot write" in caplog.text


def test_run_program_stops_on_sigterm_and_unwraps_a_task_error(tmp_path: Path) -> None:
    class Signaled(Idler):
        async def start(self) -> list[Coroutine[Any, Any, None]]:
            os.kill(os.getpid(), signal.SIGTERM)
            return await super().start()

    run_program(tmp_path, lambda: Signaled(tmp_path))

    def broken() -> Idler:
        idler = Idler(tmp_path)
        idler.failure = ConfigError("no such broker")
        return idler

    with pytest.raises(ConfigError, match="no such broker"):
        run_program(tmp_path, broken)


def test_service_fails_to_start_when_the_state_directory_is_locked(tmp_path: Path) -> None:
    with lock_directory(tmp_path), pytest.raises(ConfigError, match="in use by another process"):
        run_program(tmp_path, lambda: Idler(tmp_path))
