"""What systemd hears, on a real socket."""

from __future__ import annotations

import asyncio
import os
import socket
from collections.abc import Iterator
from pathlib import Path

import pytest

from fleetfed.shared.system.systemd import Condition, Notifier, run_watchdog


class Manager:
    """systemd's end."""

    def __init__(self, address: str) -> None:
        self.socket = socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM)
        self.socket.bind(address)
        self.socket.setblocking(False)

    def heard(self) -> list[str]:
        messages = []
        while True:
            try:
                messages.append(self.socket.recv(4096).decode())
            except BlockingIOError:
                return messages


@pytest.fixture
def manager(tmp_path: Path) -> Iterator[Manager]:
    manager = Manager(str(tmp_path / "notify"))
    yield manager
    manager.socket.close()


@pytest.fixture
def environ(tmp_path: Path, manager: Manager) -> dict[str, str]:
    return {
        "NOTIFY_SOCKET": str(tmp_path / "notify"),
        "WATCHDOG_USEC": "30000000",
        "WATCHDOG_PID": str(os.getpid()),
    }


def test_notifier_sends_ready_once_and_status_on_each_update(manager: Manager, environ: dict[str, str]) -> None:
    notifier = Notifier(environ)
    notifier.ready("connected to b:8883")
    notifier.ready("connected\nREADY=1 again")
    assert manager.heard() == [
        "READY=1\nSTATUS=working: connected to b:8883",
        "STATUS=working: connected READY=1 again",
    ]


def test_heartbeat_extends_start_timeout_until_ready_then_pings_watchdog(
    manager: Manager, environ: dict[str, str]
) -> None:
    notifier = Notifier(environ)
    assert notifier.interval == pytest.approx(10)
    notifier.alive()
    notifier.ready("up")
    notifier.alive()
    assert manager.heard() == ["EXTEND_TIMEOUT_USEC=30000000", "READY=1\nSTATUS=working: up", "WATCHDOG=1"]


def test_notifier_sends_status_and_stopping_messages(manager: Manager, environ: dict[str, str]) -> None:
    notifier = Notifier(environ)
    notifier.status("not connected", Condition.NOT_CONNECTED)
    notifier.stopping()
    assert manager.heard() == ["STATUS=offline: not connected", "STOPPING=1"]


def test_notifier_supports_abstract_socket_addresses(environ: dict[str, str]) -> None:
    name = f"fleetfed-test-{os.getpid()}"
    manager = Manager(f"\0{name}")
    Notifier(environ | {"NOTIFY_SOCKET": f"@{name}"}).ready("up")
    assert manager.heard() == ["READY=1\nSTATUS=working: up"]
    manager.socket.close()


@pytest.mark.parametrize(
    "change",
    [{"WATCHDOG_USEC": ""}, {"WATCHDOG_USEC": "-5"}, {"WATCHDOG_USEC": "0"}, {"WATCHDOG_PID": "1"}],
    ids=["none", "nonsense", "off", "of another process"],
)
def test_no_heartbeat_is_sent_without_a_watchdog_for_this_process(
    manager: Manager, environ: dict[str, str], change: dict[str, str]
) -> None:
    notifier = Notifier(environ | change)
    assert notifier.interval is None
    notifier.ready("up")
    notifier.alive()
    assert manager.heard() == ["READY=1\nSTATUS=working: up"]


@pytest.mark.parametrize("address", ["", "nowhere", "tcp:1"])
def test_notifier_without_valid_notify_socket_sends_nothing(
    manager: Manager, environ: dict[str, str], address: str
) -> None:
    notifier = Notifier(environ | {"NOTIFY_SOCKET": address})
    notifier.ready("x")
    notifier.alive()
    notifier.stopping()
    assert notifier.interval is None
    assert manager.heard() == []


def test_unreachable_notify_socket_is_logged_without_raising(
    tmp_path: Path, environ: dict[str, str], caplog: pytest.LogCaptureFixture
) -> None:
    Notifier(environ | {"NOTIFY_SOCKET": str(tmp_path / "gone")}).ready("up")
    assert "cannot notify systemd" in caplog.text


async def test_watchdog_sends_heartbeats_until_canceled(manager: Manager, environ: dict[str, str]) -> None:
    notifier = Notifier(environ | {"WATCHDOG_USEC": "3000"})
    task = asyncio.create_task(run_watchdog(notifier))
    notifier.ready("up")
    said: list[str] = []
    while said.count("WATCHDOG=1") < 3:
        await asyncio.sleep(0)
        said += manager.heard()
    task.cancel()
    with pytest.raises(asyncio.CancelledError):
        await task


async def test_watchdog_without_notify_socket_returns_immediately() -> None:
    await asyncio.wait_for(run_watchdog(Notifier({})), 5)
