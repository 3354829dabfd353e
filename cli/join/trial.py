"""Run a service's trial as the service's account, and never as root. Its output is as untrusted as the service."""

from __future__ import annotations

import json
import os
import subprocess
import sys
import tempfile
from dataclasses import asdict
from pathlib import Path
from typing import Final

from fleetfed.cli.join import systemd
from fleetfed.cli.join.outcome import Check, Outcome
from fleetfed.cli.join.owner import as_owner
from fleetfed.cli.join.services import LocalService
from fleetfed.cli.join.settings import Table
from fleetfed.cli.join.unit import render_trial
from fleetfed.shared.wire.tasks import DEFAULT

SECONDS: Final = 600
"""Time limit of a trial. Most of it is for reading a large data set on a slow board."""
_MAX_OUTPUT: Final = 1 << 16
_INHERITED: Final = ("PATH", "LANG", "PYTHONPATH", "LD_LIBRARY_PATH")
_CHECKS: Final = (Check.RUNTIME, Check.DATA, Check.TRAINING)


def in_sandbox(service: LocalService, settings: Table) -> Outcome:
    """Run the trial in a copy of the service's unit, with the owner's additions to that unit.

    A device trains one step. A server only loads its program, because opening its state could migrate that.

    Raises:
        CommandFailedError: A system command failed.
    """
    if service.name == "device":
        return _parse(*_run_in_sandbox(service, settings, _command(service)))
    command = [sys.executable, "-P", "-m", "fleetfed.cli.join.load", service.name]
    output, ending = _run_in_sandbox(service, settings, command)
    if output.strip() == b"loaded":
        return Outcome({Check.PROCESS: ""})
    return Outcome({Check.PROCESS: f"its program does not load ({ending})"})


def _run_in_sandbox(service: LocalService, settings: Table, command: list[str]) -> tuple[bytes, str]:
    """Return what the command printed, and how it ended."""
    with tempfile.TemporaryDirectory(prefix="fleetfed-trial-", dir="/run") as directory:
        # Unlike a file, a pipe holds only so much. Its writer then waits until the time is up.
        pipe = Path(directory) / "output"
        os.mkfifo(pipe, 0o600)
        with open(os.open(pipe, os.O_RDWR | os.O_NONBLOCK), "rb", buffering=0) as reader:
            text = render_trial(service, systemd.unit_text(service, settings), command, output=pipe, seconds=SECONDS)
            ending = systemd.run_once(f"fleetfed-trial-{os.getpid()}", text)
            output = reader.read(_MAX_OUTPUT) or b""
    return output, f"{ending}. See `journalctl -t fleetfed-trial`"


def without_systemd(device: LocalService) -> Outcome:
    """Run the trial as the account that owns the device's directory. Like the device itself, it has no sandbox."""
    if os.geteuid():
        return _run(device, dict(os.environ))
    # Root's environment may hold secrets.
    environment = {name: os.environ[name] for name in _INHERITED if name in os.environ}
    environment["HOME"] = str(device.directory)
    found = as_owner(
        device.directory, lambda: asdict(_run(device, environment)), seconds=SECONDS + 20, limit_memory=False
    )
    return Outcome(**found)


def _run(device: LocalService, environment: dict[str, str]) -> Outcome:
    # An earlier check of the directory's owner would not do: that owner could move the directory away for a moment.
    if not os.geteuid():
        return Outcome(
            note="no trial step was run, because the device would run as root. Give "
            f"{device.directory.parent} to another account with `chown -R`, and join again as that account"
        )
    try:
        done = subprocess.run(
            _command(device),
            stdin=subprocess.DEVNULL,
            capture_output=True,
            env=environment,
            timeout=SECONDS,
            check=False,
        )
    except PermissionError:
        return Outcome(note=f"no trial step was run, because the device's account may not run {sys.executable}")
    except subprocess.TimeoutExpired:
        return _parse(b"", f"it took more than {SECONDS} s")
    last_words = done.stderr.decode(errors="replace").strip().rpartition("\n")[2]
    return _parse(done.stdout, f"exit code {done.returncode}: {last_words}")


def _command(device: LocalService) -> list[str]:
    return [sys.executable, "-P", "-m", "fleetfed.device", "check", "--json", "--config", str(device.config_file)]


def _parse(output: bytes, ending: str) -> Outcome:
    """Return the outcome that a trial has printed. Without one, the trial has failed as ``ending`` describes."""
    checks: dict[str, str] = {}
    note = ""
    try:
        for task, found in json.loads(output).items():
            prefix = "" if task == DEFAULT else f"{task}/"
            checks |= {f"{prefix}{check}": str(found[check]) for check in _CHECKS if check in found}
            if Check.TRAINING not in found and not any(found.values()):
                note = "there is no model yet, so no training step was tried"
    except (ValueError, TypeError, AttributeError, RecursionError):
        return Outcome({Check.TRIAL: f"the trial step ended without a result ({ending})"})
    return Outcome({Check.TRIAL: "", **checks}, note)
