"""Tasks run on any executor and make the same file, also when a worker dies. `make test-executors` has the engines."""

from __future__ import annotations

import contextlib
import multiprocessing
import os
import signal
import subprocess
import sys
from concurrent.futures import Executor, ProcessPoolExecutor, ThreadPoolExecutor
from pathlib import Path
from typing import Any

import pytest
from fleetfed_testing.simulated_digits import PARTS, run

pytestmark = [pytest.mark.slow, pytest.mark.filterwarnings("ignore")]


class Killing(Executor):
    """Kills the first worker that gets a task of round 2."""

    def __init__(self, submit: Any, mark: Path) -> None:
        self._submit, self._mark = submit, mark

    def submit(self, fn: Any, /, *arguments: Any, **_: Any) -> Any:
        mark = self._mark

        def task(work: Any, devices: Any) -> Any:
            if work.plan.round == 2:
                with contextlib.suppress(FileExistsError):
                    mark.touch(exist_ok=False)
                    os.kill(os.getpid(), signal.SIGKILL)
            return fn(work, devices)

        return self._submit(task, *arguments)


def test_process_pool_executor_gives_the_same_model() -> None:
    with ProcessPoolExecutor(2, multiprocessing.get_context("spawn")) as executor:
        assert run(executor=executor).sha256 == run().sha256


_ENDPOINT = """
import sys
from globus_compute_sdk.serialize import ComputeSerializer

serializer = ComputeSerializer()
function, arguments, named = serializer.unpack_and_deserialize(sys.stdin.read())
print(serializer.serialize(function(*arguments, **named)), end="")
"""


def test_tasks_and_results_survive_globus_compute_serialization() -> None:
    """The service cannot be run without an account; its SDK turns a call into text, which another process runs."""
    serializer = pytest.importorskip("globus_compute_sdk.serialize").ComputeSerializer()

    def call_endpoint(function: Any, *arguments: Any) -> Any:
        task = serializer.pack_buffers([serializer.serialize(each) for each in (function, arguments, dict[str, Any]())])
        done = subprocess.run([sys.executable, "-P", "-c", _ENDPOINT], input=task, capture_output=True, text=True)
        assert done.returncode == 0, done.stderr
        return serializer.deserialize(done.stdout)

    class Endpoint(ThreadPoolExecutor):
        def submit(self, fn: Any, /, *arguments: Any, **_: Any) -> Any:
            return super().submit(call_endpoint, fn, *arguments)

    data = dict(list(PARTS.items())[:2])
    with Endpoint() as one, Endpoint() as other:
        assert run(data=data, executor={"d-01": one, "d-02": other}).sha256 == run(data=data).sha256


def test_dask_run_gives_the_same_model_after_a_worker_is_killed(tmp_path: Path) -> None:
    distributed = pytest.importorskip("distributed")
    with distributed.Client(n_workers=2, threads_per_worker=1, host="127.0.0.1", dashboard_address=None) as client:
        executor = Killing(client.get_executor(pure=False).submit, tmp_path / "killed")
        assert run(3, executor=executor).sha256 == run(3).sha256
    assert (tmp_path / "killed").exists()


def test_ray_run_gives_the_same_model_after_a_worker_is_killed(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    # Ray then stays on the loopback interface, and reports nothing to its makers.
    monkeypatch.setenv("RAY_ENABLE_WINDOWS_OR_OSX_CLUSTER", "0")
    monkeypatch.setenv("RAY_USAGE_STATS_ENABLED", "0")
    ray = pytest.importorskip("ray")
    with ray.init(num_cpus=2, include_dashboard=False, object_store_memory=10**8):
        executor = Killing(lambda fn, *given: ray.remote(fn).remote(*given).future(), tmp_path / "killed")
        assert run(3, executor=executor).sha256 == run(3).sha256
    assert (tmp_path / "killed").exists()
