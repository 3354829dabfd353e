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
from fleetfed.cli.join.outcome import DRY_RUN_JOBS, Check, Outcome
from fleetfed.cli.join.owner import as_owner
from fleetfed.cli.join.services import LocalService
from fleetfed.cli.join.settings import Table
from fleetfed.cli.join.unit import render_trial, unit_word
from fleetfed.shared.wire.tasks import DEFAULT_TASK_NAME

TRIAL_TIMEOUT_SECONDS: Final = 600
"""Most of this time is for reading a large data set on a slow board."""
_MAX_OUTPUT_BYTES: Final = 1 << 16
_INHERITED_VARIABLES: Final = ("PATH", "LANG", "PYTHONPATH", "LD_LIBRARY_PATH")
_TRIAL_CHECKS: Final = (Check.RUNTIME, Check.DATA, Check.TRAINING, *DRY_RUN_JOBS)


@dataclass(frozen=True, slots=True)
class Completed:
    """A command that has run in a sandbox. ``status`` is 0 if it succeeded, and ``ending`` describes a failure."""

    status: int
    ending: str
    output: bytes
    errors: bytes


def in_sandbox(service: LocalService, settings: Table) -> Outcome:
    """Run the trial in a copy of the service's unit, with the owner's additions to that unit.

    A device tries each job. A server only loads its program, because opening its state could trigger a migration.

    Raises:
        CommandFailedError: A system command failed.
    """
    if service.name == "device":
        result = run_in_sandbox(service, settings, _command(service))
        return _parse(result.output, result.ending)
    result = run_in_sandbox(service, settings, [sys.executable, "-P", "-m", "fleetfed.cli.join.load", service.name])
    if result.status:
        return Outcome({Check.PROCESS: f"its program does not load ({result.ending})"})
    return Outcome({Check.PROCESS: ""})


def run_in_sandbox(
    service: LocalService, settings: Table, command: list[str], *, read_errors: bool = False
) -> Completed:
    """Run a command as the service's unit would. Without ``read_errors``, its standard error goes to the journal."""
    with tempfile.TemporaryDirectory(prefix="fleetfed-trial-", dir="/run") as directory:
        output = Path(directory, "output")
        errors = Path(directory, "errors")
        unit = systemd.unit_text(service, settings)
        text = render_trial(service, unit, command, output=output, seconds=TRIAL_TIMEOUT_SECONDS)
        if read_errors:
            text += f"StandardError=file:{unit_word(errors)}\n"
        with _open_pipe(output) as output_pipe, _open_pipe(errors) as error_pipe:
            status, ending = systemd.run_once(f"fleetfed-trial-{os.getpid()}", text)
            return Completed(
                status=status,
                ending=f"{ending}. See `journalctl -t fleetfed-trial`",
                output=output_pipe.read(_MAX_OUTPUT_BYTES) or b"",
                errors=error_pipe.read(_MAX_OUTPUT_BYTES) or b"",
            )


def _open_pipe(path: Path) -> FileIO:
    # A pipe bounds the untrusted output, whereas a file could fill /run. A full pipe blocks until the timeout.
    os.mkfifo(path, 0o600)
    return FileIO(os.open(path, os.O_RDWR | os.O_NONBLOCK))


def without_systemd(device: LocalService) -> Outcome:
    """Run the trial as the account that owns the device's directory. Like the device itself, it has no sandbox."""
    if os.geteuid():
        return _run(device, dict(os.environ))
    # Root's environment may hold secrets.
    environment = {name: os.environ[name] for name in _INHERITED_VARIABLES if name in os.environ}
    environment["HOME"] = str(device.directory)
    outcome_fields = as_owner(
        device.directory,
        lambda: asdict(_run(device, environment)),
        seconds=TRIAL_TIMEOUT_SECONDS + 20,
        limit_memory=False,
    )
    return Outcome(**outcome_fields)


def _run(device: LocalService, environment: dict[str, str]) -> Outcome:
    # Check the user here. The directory's owner could fool `as_owner` by briefly moving the directory away.
    if not os.geteuid():
        return Outcome(
            note="no trial step was run, because the device would run as root. Give "
            f"{device.directory.parent} to another account with `chown -R`, and join again as that account"
        )
    try:
        process = subprocess.run(
            _command(device),
            stdin=subprocess.DEVNULL,
            capture_output=True,
            env=environment,
            timeout=TRIAL_TIMEOUT_SECONDS,
            check=False,
        )
    except PermissionError:
        return Outcome(note=f"no trial step was run, because the device's account may not run {sys.executable}")
    except subprocess.TimeoutExpired:
        return _parse(b"", f"it took more than {TRIAL_TIMEOUT_SECONDS} s")
    last_line = process.stderr.decode(errors="replace").strip().rpartition("\n")[2]
    return _parse(process.stdout, f"exit code {process.returncode}: {last_line}")


def _command(device: LocalService) -> list[str]:
    return [sys.executable, "-P", "-m", "fleetfed.device", "check", "--trial", "--config", str(device.config_file)]


def _parse(output: bytes, ending: str) -> Outcome:
    """Parse the outcome that a trial printed. If there is none, report a failure with ``ending`` as the reason."""
    checks: dict[str, str] = {}
    note = ""
    try:
        for task, results in json.loads(output).items():
            prefix = "" if task == DEFAULT_TASK_NAME else f"{task}/"
            for check in _TRIAL_CHECKS:
                if check in results:
                    checks[f"{prefix}{check}"] = str(results[check])
            if Check.TRAINING not in results and not any(results.values()):
                note = "there is no model yet, so no training step was tried"
    except (ValueError, TypeError, AttributeError, RecursionError):
        return Outcome({Check.TRIAL: f"the trial step ended without a result ({ending})"})
    return Outcome({Check.TRIAL: "", **checks}, note)
