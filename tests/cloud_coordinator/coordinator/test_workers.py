"""Every kind of worker makes the same version, also if it is killed in mid-round."""

from __future__ import annotations

import asyncio
import multiprocessing
import os
import signal
import subprocess
import sys
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import Any

import pytest
from fleetfed_testing.coordinator_harness import World
from fleetfed_testing.scripted_gateway import ScriptedGateway
from fleetfed_testing.waiting import PATIENCE, eventually

from fleetfed.cloud_coordinator.coordinator import workers
from fleetfed.cloud_coordinator.coordinator.workers import WorkerConfig, Workers
from fleetfed.shared.errors import ConfigError, RejectReason, RemoteProtocolError
from fleetfed.shared.system import extras
from fleetfed.shared.wire.envelope import parse_header
from tests.cloud_coordinator.coordinator.modes.rounds import DEVICES, secure_settings

LARGE = 10.0
"""Seconds of work that make a round large."""

# A task for `eval`, so that workers need not import the tests. It notes its process, and kills the chosen victim.
_SPY = """(
    (directory / f"{number}-{os.getpid()}").touch(),
    number == victim and not killed.exists() and (killed.touch(), os.kill(os.getpid(), 9)),
    task(),
)[-1]""".replace("os.", "__import__('os').")


async def masked_round(directory: Path, config: WorkerConfig) -> bytes:
    """Return the hash of the version that two gateways make."""
    world = World(directory, rounds=secure_settings(rounds=1), workers=config)
    gateways = ScriptedGateway(world.fleet, "a", DEVICES[:6]), ScriptedGateway(world.fleet, "b", DEVICES[6:])
    await world.join(*gateways)
    await world.run_round(*gateways, then_compare=False)
    (version,) = world.store.versions(limit=1)
    await world.close()
    assert version.contributors == len(DEVICES)
    return version.sha256


def spy_on_tasks(directory: Path, monkeypatch: pytest.MonkeyPatch, *, victim: int) -> Callable[[int], set[int]]:
    """Make rounds large, and kill the first worker of one task; return a function that finds a task's processes."""
    run, numbers = Workers.run, iter(range(100))
    known = {"directory": directory, "killed": directory / "killed", "victim": victim}

    async def spying(self: Workers, task: Any, *, seconds: float) -> Any:
        return await run(self, partial(eval, _SPY, known | {"task": task, "number": next(numbers)}), seconds=LARGE)

    monkeypatch.setattr(Workers, "run", spying)
    return lambda number: {int(path.name.partition("-")[2]) for path in directory.glob(f"{number}-*")}


async def test_a_small_round_starts_no_process() -> None:
    small = Workers(WorkerConfig())
    assert [await small.run(os.getpid, seconds=0.1) for _ in range(3)] == [os.getpid()] * 3


@pytest.mark.long
async def test_a_large_round_runs_in_processes_that_end_with_it() -> None:
    large = Workers(WorkerConfig(processes=2))
    pids = set(await asyncio.gather(*(large.run(os.getpid, seconds=LARGE) for _ in range(6))))
    assert os.getpid() not in pids
    assert len(pids) <= 2
    with pytest.raises(RemoteProtocolError) as rejected:
        await large.run(partial(parse_header, b"x"), seconds=0)
    assert rejected.value.reason is RejectReason.TRUNCATED
    large.close()
    await eventually(lambda: not pids & {child.pid for child in multiprocessing.active_children()})
    with pytest.raises(RemoteProtocolError, match="late"):
        await large.run(os.getpid, seconds=0)


async def test_other_work_runs_between_results_that_are_ready_together(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(Workers, "_delegate", lambda _, task: (task(), 0.0))
    large, order = Workers(WorkerConfig(processes=8)), list[str]()

    async def command() -> None:
        await asyncio.sleep(0)
        order.append("command")

    async def take_result() -> None:
        await large.run(os.getpid, seconds=LARGE)
        order.append("result")
        await asyncio.create_task(command())

    await asyncio.gather(*(take_result() for _ in range(8)))
    large.close()
    assert order == ["result", "command"] * 8


@pytest.mark.parametrize("victim", [0, 2], ids=["verifying", "unmasking"])
@pytest.mark.long
async def test_a_round_survives_a_killed_process(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, victim: int) -> None:
    expected = await masked_round(tmp_path / "thread", WorkerConfig())
    ran_in = spy_on_tasks(tmp_path, monkeypatch, victim=victim)
    assert await masked_round(tmp_path / "processes", WorkerConfig()) == expected
    assert len(ran_in(victim)) == 2
    (successor,) = ran_in(victim + 1)
    assert successor not in ran_in(victim) | {os.getpid()}


@pytest.mark.slow
@pytest.mark.parametrize("victim", [0, 2], ids=["verifying", "unmasking"])
async def test_a_round_survives_a_killed_dask_worker(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, victim: int
) -> None:
    distributed = pytest.importorskip("distributed")
    expected = await masked_round(tmp_path / "thread", WorkerConfig())
    ran_in = spy_on_tasks(tmp_path, monkeypatch, victim=victim)
    with distributed.LocalCluster(n_workers=2, threads_per_worker=1, host="127.0.0.1", dashboard_address=None) as own:
        assert await masked_round(tmp_path / "dask", WorkerConfig(dask=own.scheduler_address)) == expected
    assert len(ran_in(victim)) == 2
    assert os.getpid() not in set().union(*map(ran_in, range(4)))


@pytest.mark.slow
async def test_a_round_survives_a_dask_cluster_without_workers_or_scheduler(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    distributed = pytest.importorskip("distributed")
    monkeypatch.setattr(workers, "_BASE_TASK_TIMEOUT_SECONDS", 0.1)
    expected = await masked_round(tmp_path / "thread", WorkerConfig())
    with distributed.LocalCluster(n_workers=0, host="127.0.0.1", dashboard_address=None) as cluster:
        config = WorkerConfig(dask=cluster.scheduler_address)
        assert await masked_round(tmp_path / "idle", config) == expected
    monkeypatch.setattr(workers, "_DASK_CONNECT_TIMEOUT_SECONDS", 0.1)
    assert await masked_round(tmp_path / "gone", config) == expected
    assert caplog.text.count(f"{config.dask} failed, so the coordinator computes") == 2 * 3


async def test_processes_that_cannot_start_are_tried_three_times(
    monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    def forbidden(*_: object, **__: object) -> None:
        raise PermissionError("/dev/shm")

    monkeypatch.setattr(workers, "ProcessPoolExecutor", forbidden)
    large = Workers(WorkerConfig())
    assert {await large.run(os.getpid, seconds=LARGE) for _ in range(5)} == {os.getpid()}
    assert caplog.text.count("/dev/shm") == 3
    large.close()


@pytest.mark.long
def test_worker_imports_little_runs_sandboxed_and_exits_with_its_parent(tmp_path: Path) -> None:
    (tmp_path / "sitecustomize.py").write_text("import os\ndef nice(_): raise PermissionError\nos.nice = nice\n")
    program = f"""
import asyncio, functools, os
from {workers.__name__} import WorkerConfig, Workers
task = "__import__('{workers.__package__}.modes.seeds') and 'sqlalchemy' in __import__('sys').modules"
large = Workers(WorkerConfig())
print(asyncio.run(large.run(functools.partial(eval, task), seconds={LARGE})))
print(asyncio.run(large.run(os.getppid, seconds=0)) == os.getpid(), flush=True)
os.kill(os.getpid(), 9)
"""
    # This returns only when the worker has closed its copy of the pipe.
    sandbox = os.environ | {"PYTHONPATH": str(tmp_path)}
    done = subprocess.run(
        [sys.executable, "-c", program], env=sandbox, capture_output=True, timeout=PATIENCE, check=False
    )
    assert (done.returncode, done.stdout) == (-signal.SIGKILL, b"False\nTrue\n")


@pytest.mark.parametrize(
    "address", ["tcp://dask.example:8786", "dask.example:8786", "ws://10.0.0.1", "tls://[", "tls://", "tls://a:99999"]
)
def test_remote_dask_cluster_without_tls_is_rejected(address: str) -> None:
    with pytest.raises(ConfigError, match="tls://HOST"):
        WorkerConfig(dask=address)


@pytest.mark.parametrize("address", ["tls://dask.example:8786", "tcp://127.0.0.1:8786"])
def test_missing_dask_error_includes_the_install_command(address: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setitem(sys.modules, "distributed", None)
    with pytest.raises(ConfigError) as error:
        WorkerConfig(dask=address)
    assert extras.how_to_install("dask") in str(error.value)
