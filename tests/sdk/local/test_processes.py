"""Processes are watched and stopped, and never outlive the program that started them."""

from __future__ import annotations

import asyncio
import os
import signal
import subprocess
import sys
import textwrap
from pathlib import Path

import pytest
from fleetfed_testing.waiting import PATIENCE, wait_until

from fleetfed.sdk.local import processes
from fleetfed.sdk.local.processes import ProcessEndedError, Supervisor
from fleetfed.shared.control.errors import CommandFailedError


def python(code: str) -> tuple[str, ...]:
    return (sys.executable, "-c", textwrap.dedent(code))


WAITS = "import time; print('ready', flush=True); time.sleep(60)"


@pytest.mark.long
async def test_wait_line_returns_the_ready_line_or_raises_on_exit_or_timeout(tmp_path: Path) -> None:
    supervisor = Supervisor(tmp_path)
    running = await supervisor.start("one", python("print('warming up'); print('ready on 4711'); input()"), pipe=True)
    with pytest.raises(ProcessEndedError):
        # The process ends because there is no terminal to read from.
        await supervisor.wait_line(running, "never", timeout=PATIENCE)
    running = await supervisor.start("two", python(WAITS), pipe=True)
    assert await supervisor.wait_line(running, "ready", timeout=PATIENCE) == "ready"
    with pytest.raises(CommandFailedError, match="not ready after"):
        await supervisor.wait_line(running, "more", timeout=0.05)
    await supervisor.stop(["two"])


@pytest.mark.long
async def test_failed_process_is_reported_with_exit_status_and_log_tail(tmp_path: Path) -> None:
    supervisor = Supervisor(tmp_path)
    await supervisor.start("fine", python(WAITS))
    await supervisor.start("ill", python("import sys; print('last words', file=sys.stderr); sys.exit(7)"))
    ended = await asyncio.wait_for(supervisor.failed, PATIENCE)
    assert (ended.name, ended.code) == ("ill", 7)
    assert "last words" in str(ended)
    assert "exit status 7" in str(ended)
    assert str(tmp_path / "ill.log") in str(ended)
    await supervisor.stop()


async def test_killed_process_error_names_the_signal(tmp_path: Path) -> None:
    supervisor = Supervisor(tmp_path)
    await supervisor.start("victim", python(WAITS))
    os.kill(supervisor.pid("victim"), signal.SIGKILL)
    assert "SIGKILL" in str(await asyncio.wait_for(supervisor.failed, PATIENCE))
    await supervisor.stop()


async def test_stop_escalates_to_sigkill_and_reports_no_failure(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(processes, "STOP_TIMEOUT_SECONDS", 0.2)
    stubborn = """
        import signal, time
        signal.signal(signal.SIGTERM, signal.SIG_IGN)
        print('ready', flush=True)
        time.sleep(60)
    """
    supervisor = Supervisor(tmp_path)
    running = await supervisor.start("stubborn", python(stubborn), pipe=True)
    await supervisor.wait_line(running, "ready", timeout=PATIENCE)
    await supervisor.start("polite", python(WAITS))
    await supervisor.stop()
    assert not supervisor.names()
    assert not supervisor.failed.done()
    assert running.process.returncode == -signal.SIGKILL


async def test_killed_process_can_be_started_again(tmp_path: Path) -> None:
    supervisor = Supervisor(tmp_path)
    await supervisor.start("one", python(WAITS))
    first = supervisor.pid("one")
    await supervisor.kill("one")
    await supervisor.start("one", python(WAITS))
    assert supervisor.pid("one") != first
    assert not supervisor.failed.done()
    await supervisor.stop()


@pytest.mark.long
async def test_externally_killed_process_is_restarted_if_enabled(tmp_path: Path) -> None:
    restarted: asyncio.Queue[str] = asyncio.Queue()
    supervisor = Supervisor(tmp_path, on_restart=restarted.put_nowait)
    await supervisor.start("one", python(WAITS))
    for number in (signal.SIGKILL, signal.SIGTERM):
        before = supervisor.pid("one")
        os.kill(before, number)
        assert await asyncio.wait_for(restarted.get(), PATIENCE) == "one"
        assert supervisor.pid("one") != before
    # A process that fails by itself is not restarted, because it would fail again.
    await supervisor.start("ill", python("raise SystemExit(7)"))
    assert (await asyncio.wait_for(supervisor.failed, PATIENCE)).name == "ill"
    await supervisor.stop()
    assert not supervisor.names()


@pytest.mark.long
def test_children_die_with_their_parent(tmp_path: Path) -> None:
    if sys.platform != "linux":
        pytest.skip("only Linux ends a process with its parent")
    parent = """
        import asyncio, sys
        from pathlib import Path
        from fleetfed.sdk.local.processes import Supervisor

        async def main():
            supervisor = Supervisor(Path(sys.argv[1]))
            await supervisor.start("child", (sys.executable, "-c", "import time; time.sleep(3600)"))
            print(supervisor.pid("child"), flush=True)
            await asyncio.sleep(60)

        asyncio.run(main())
    """
    with subprocess.Popen(
        (*python(parent), str(tmp_path)), stdout=subprocess.PIPE, stderr=subprocess.DEVNULL, text=True
    ) as process:
        assert process.stdout is not None
        child = int(process.stdout.readline())
        process.kill()
        process.wait()

    def has_ended() -> bool:
        try:
            return "State:\tZ" in Path(f"/proc/{child}/status").read_text()
        except (FileNotFoundError, ProcessLookupError):
            return True

    wait_until(has_ended)
