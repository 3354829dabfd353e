"""Covers the command ``on_model`` in `hook.py`."""

from __future__ import annotations

import logging
import queue
import signal
import threading
from collections.abc import Callable
from pathlib import Path

import pytest
from fleetfed_testing.waiting import PATIENCE, wait_until

from fleetfed.device.serving.hook import ModelCommand


@pytest.fixture
def run(caplog: pytest.LogCaptureFixture) -> Callable[..., str]:
    """Run a shell's words to their end; returns what is logged."""
    caplog.set_level(logging.INFO)

    def run(script: str, seconds: float = PATIENCE, program: str = "/bin/sh") -> str:
        ended = threading.Event()
        ModelCommand((program, "-c", script), seconds).run({"NAME": "value"}, ended.set)
        assert ended.wait(PATIENCE)
        return caplog.text

    return run


@pytest.mark.long
def test_hook_output_and_exit_status_are_logged(run: Callable[..., str]) -> None:
    assert "on_model: done: value and an error" in run("echo $NAME and; echo an error >&2").replace("\n", " ")
    assert "on_model: exit status 3" in run("exit 3")
    assert "on_model: ended by signal 15" in run("kill $$")


@pytest.mark.long
def test_only_the_tail_of_long_hook_output_is_logged(run: Callable[..., str]) -> None:
    said = run("i=0; while [ $i -lt 20000 ]; do echo line $i; i=$((i+1)); done")
    assert "line 19999" in said
    assert len(said) < 3000


@pytest.mark.long
def test_hook_is_killed_with_its_children_on_timeout(run: Callable[..., str], tmp_path: Path) -> None:
    said = run(f"sleep 1000 & echo $! > {tmp_path}/child; wait", seconds=0.3)
    assert "on_model: killed after 0.3 s. Raise release.on_model_seconds if it needs more time" in said
    child = int((tmp_path / "child").read_text())
    state = Path(f"/proc/{child}/stat")

    def is_dead() -> bool:
        try:
            return state.read_text().rpartition(")")[2].split()[0] == "Z"
        except (FileNotFoundError, ProcessLookupError):
            return True

    # The kernel may take a moment to end a process that was killed.
    wait_until(is_dead)


@pytest.mark.long
def test_hook_does_not_wait_for_its_background_process(run: Callable[..., str]) -> None:
    assert "on_model: done: started" in run("sleep 5 & echo started")


def test_missing_hook_executable_is_logged_with_its_path(run: Callable[..., str]) -> None:
    assert "on_model: cannot run /no/such: No such file or directory" in run("", program="/no/such")


def test_hook_does_not_inherit_the_blocked_signals_of_the_agent(run: Callable[..., str]) -> None:
    blocked = signal.pthread_sigmask(signal.SIG_BLOCK, {signal.SIGTERM})
    try:
        assert "on_model: ended by signal 15" in run("kill -TERM $$; sleep 5")
    finally:
        signal.pthread_sigmask(signal.SIG_SETMASK, blocked)


@pytest.mark.long
def test_only_the_latest_of_several_queued_hook_runs_executes(tmp_path: Path) -> None:
    """The first runs until the last was asked for."""
    ended: queue.Queue[int] = queue.Queue()
    script = f"echo $N >> {tmp_path}/said; while [ ! -e {tmp_path}/go ]; do sleep 0.01; done"
    command = ModelCommand(("/bin/sh", "-c", script), PATIENCE)
    command.run({"N": "1"}, lambda: ended.put(1))
    wait_until((tmp_path / "said").exists)
    for number in (2, 3, 4):
        command.run({"N": str(number)}, lambda number=number: ended.put(number))  # type: ignore[misc]
    (tmp_path / "go").touch()
    assert [ended.get(timeout=PATIENCE) for _ in range(2)] == [1, 4]
    assert (tmp_path / "said").read_text().split() == ["1", "4"]
