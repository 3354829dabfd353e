"""Run a service's trial as the service's account, and never as root. Its output is as untrusted as the service."""

from __future__ import annotations

import json
import os
import subprocess
import sys
import tempfile
from dataclasses import asdict, dataclass
from io import FileIO
from pathlib import Path
from typing import Final

from fleetfed.cli.join import systemd
from fleetfed.cli.join.outcome import DRY_RUNS, Check, Outcome
from fleetfed.cli.join.owner import as_owner
from fleetfed.cli.join.services import LocalService
from fleetfed.cli.join.settings import Table
from fleetfed.cli.join.unit import render_trial, unit_word
from fleetfed.shared.wire.tasks import DEFAULT

SECONDS: Final = 600
"""Time limit of a trial. Most of it is for reading a large data set on a slow board."""
_MAX_OUTPUT: Final = 1 << 16
_INHERITED: Final = ("PATH", "LANG", "PYTHONPATH", "LD_LIBRARY_PATH")
_CHECKS: Final = (Check.RUNTIME, Check.DATA, Check.TRAINING, *DRY_RUNS)


@dataclass(frozen=True, slots=True)
class Completed:
    """A command that has run in a sandbox. ``status`` is 0 if it succeeded, and ``ending`` describes a failure."""

    status: int
    ending: str
    output: bytes
    errors: bytes


def in_sandbox(service: LocalService, settings: Table) -> Outcome:
    """Run the trial in a copy of the service's unit, with the owner's additions to that unit.

    A device tries each job. A server only loads its program, because opening its state could migrate that.

    Raises:
        CommandFailedError: A system command failed.
    """
    if service.name == "device":
        done = run_in_sandbox(service, settings, _command(service))
        return _parse(done.output, done.ending)
    done = run_in_sandbox(service, settings, [sys.executable, "-P", "-m", "fleetfed.cli.join.load", service.name])
    if done.status:
        return Outcome({Check.PROCESS: f"its program does not load ({done.ending})"})
    return Outcome({Check.PROCESS: ""})


def run_in_sandbox(
    service: LocalService, settings: Table, command: list[str], *, read_errors: bool = False
) -> Completed:
    """Run a command as the service's unit would. Without ``read_errors``, its standard error goes to the journal."""
    with tempfile.TemporaryDirectory(prefix="fleetfed-trial-", dir="/run") as directory:
        output = Path(directory, "output")
        errors = Path(directory, "errors")
        unit = systemd.unit_text(service, settings)
        text = render_trial(service, unit, command, output=output, seconds=SECONDS)
        if read_errors:
            text += f"StandardError=file:{unit_word(errors)}\n"
        with _open_pipe(output) as output_pipe, _open_pipe(errors) as error_pipe:
            status, ending = systemd.run_once(f"fleetfed-trial-{os.getpid()}", text)
            return Completed(
                status=status,
                ending=f"{ending}. See `journalctl -t fleetfed-trial`",
                output=output_pipe.read(_MAX_OUTPUT) or b"",
                errors=error_pipe.read(_MAX_OUTPUT) or b"",
            )


def _open_pipe(path: Path) -> FileIO:
    # Unlike a file, a pipe holds only so much. Its writer then waits until the time is up.
    os.mkfifo(path, 0o600)
    return FileIO(os.open(path, os.O_RDWR | os.O_NONBLOCK))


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
    return [sys.executable, "-P", "-m", "fleetfed.device", "check", "--trial", "--config", str(device.config_file)]


def _parse(output: bytes, ending: str) -> Outcome:
    """Return the outcome that a trial has printed. Without one, the trial has failed as ``ending`` describes."""
    checks: dict[str, str] = {}
    note = ""
    try:
        for task, found in json.loads(output).items():
            prefix = "" if task == DEFAULT else f"{task}/"
            for check in _CHECKS:
                if check in found:
                    checks[f"{prefix}{check}"] = str(found[check])
            if Check.TRAINING not in found and not any(found.values()):
                note = "there is no model yet, so no training step was tried"
    except (ValueError, TypeError, AttributeError, RecursionError):
        return Outcome({Check.TRIAL: f"the trial step ended without a result ({ending})"})
    return Outcome({Check.TRIAL: "", **checks}, note)
