"""Run a device's trial step as the device's account, and never as root. Its output is as untrusted as the device."""

from __future__ import annotations

import json
import os
import subprocess
import sys
import tempfile
from pathlib import Path
from typing import Final

from fleetfed.cli.join import systemd
from fleetfed.cli.join.outcome import Check, Outcome
from fleetfed.cli.join.services import LocalService
from fleetfed.cli.join.unit import render_trial
from fleetfed.shared.wire.tasks import DEFAULT

SECONDS: Final = 600
"""Time limit of a trial. Most of it is for reading a large data set on a slow board."""
_MAX_OUTPUT: Final = 1 << 16
_CHECKS: Final = (Check.RUNTIME, Check.DATA, Check.TRAINING)


def in_sandbox(device: LocalService) -> Outcome:
    """Run the trial in a copy of the device's unit, with the owner's additions to that unit.

    Raises:
        CommandFailedError: A system command failed.
    """
    with tempfile.TemporaryDirectory(prefix="fleetfed-trial-", dir="/run") as directory:
        # Unlike a file, a pipe holds only so much. Its writer then waits until the time is up.
        pipe = Path(directory) / "output"
        os.mkfifo(pipe, 0o600)
        with open(os.open(pipe, os.O_RDWR | os.O_NONBLOCK), "rb", buffering=0) as reader:
            text = render_trial(device, systemd.unit_text(device), _command(device), output=pipe, seconds=SECONDS)
            ending = systemd.run_once(f"fleetfed-trial-{os.getpid()}", text)
            output = reader.read(_MAX_OUTPUT) or b""
    return _parse(output, f"{ending}. See `journalctl -t fleetfed-trial`")


def as_this_user(device: LocalService) -> Outcome:
    """Run the trial of a device without systemd, which will run as this user. Root runs none."""
    if not os.geteuid():
        return Outcome(note="no trial step was run, because root runs none. Run `fleetfed-device check` as its account")
    try:
        done = subprocess.run(
            _command(device), stdin=subprocess.DEVNULL, capture_output=True, timeout=SECONDS, check=False
        )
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
