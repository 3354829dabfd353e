"""Build the images and run containers, for the tests of Compose and Kubernetes."""

from __future__ import annotations

import os
import shutil
import subprocess
import tempfile
import time
from collections.abc import Callable
from pathlib import Path

import pytest

from fleetfed_testing.programs import require
from fleetfed_testing.waiting import PATIENCE

ROOT = Path(__file__).parents[3]
DIGITS = ROOT / "deploy" / "compose" / "digits"
HOME = "/var/lib/fleetfed"
JOIN = ("join", "--run", "--dir", HOME)
"""The images' default command."""
TAG = "test"
"""Keeps the tests from replacing a developer's images."""
_STANDINS = ROOT / "tests" / "containers" / "standins"


def run(*command: str, check: bool = True, timeout: float = 600, environment: dict[str, str] | None = None) -> str:
    """Run a command and return its output.

    If it fails, the test fails; without ``check`` it may fail, and the output includes stderr.
    """
    done = subprocess.run(
        command,
        cwd=ROOT,
        capture_output=True,
        text=True,
        timeout=timeout,
        check=False,
        env={**os.environ, **(environment or {})},
    )
    if check and done.returncode:
        pytest.fail(f"{' '.join(command)} exits {done.returncode}:\n{done.stdout[-3000:]}\n{done.stderr[-3000:]}")
    return done.stdout + ("" if check else done.stderr)


def require_engine() -> None:
    """Skip the test unless a container engine is running."""
    if subprocess.run([require("docker"), "info"], capture_output=True, check=False).returncode:
        pytest.skip("no container engine is running")


def image(name: str) -> str:
    return f"fleetfed/{name}:{TAG}"


def build_standin(name: str) -> None:
    """Build an image of tests/containers/standins."""
    with tempfile.TemporaryDirectory() as context:
        shutil.copy(_STANDINS / f"{name}.Dockerfile", f"{context}/Dockerfile")
        shutil.copy("/etc/ssl/certs/ca-certificates.crt", context)
        run("docker", "build", "--tag", image(name), context, timeout=1800)


def build(*targets: str) -> None:
    """Build these targets of the Dockerfile; skip the test without a container engine."""
    require_engine()
    run("sh", str(_STANDINS / "debian.sh"), timeout=1800)
    build_standin("base")
    for target in targets:
        base = f"--build-arg=BASE_IMAGE={image('base')}"
        run("docker", "build", base, "--target", target, "--tag", image(target), ".", timeout=3600)


def start_device(name: str, invitation: str, *options: str, part: int) -> None:
    """Run a device as the guide does, with part 1, 2 or 3 of the digits. The options are those of `docker run`."""
    run(
        *("docker", "run", "--detach", "--name", name, "--env", f"FLEETFED_INVITATION={invitation}", *options),
        *("--volume", f"{DIGITS}:/data:ro", image("device"), *JOIN, "--hardware", name, "--data", f"/data/{part}.npz"),
        *("--set=device.broker.reconnect_cap=5.0", "--set=device.release.group=fleetfed"),
    )


def remove(*containers: str) -> None:
    """Delete those of the containers that exist, with their anonymous volumes."""
    run("docker", "rm", "--force", "--volumes", *containers, check=False, timeout=600)


def wait_for(what: str, condition: Callable[[], object], logs: Callable[[], str]) -> float:
    """Wait until a condition holds, and return the seconds that it took. On a timeout, fail with the logs."""
    began = time.monotonic()
    while not condition():
        if time.monotonic() - began > 3 * PATIENCE:
            pytest.fail(f"{what}: not within {3 * PATIENCE:.0f} s\n{logs()}")
        time.sleep(1)
    return time.monotonic() - began
