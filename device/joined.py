"""Find this machine's device for a command without ``--config``."""

from __future__ import annotations

import os
import pwd
import subprocess
import sys
import threading
from pathlib import Path
from typing import IO, Final, TextIO

from fleetfed.shared.errors import ConfigError
from fleetfed.shared.system import console, layout

_LONGEST_LINE: Final = 1 << 20


def find_settings() -> Path:
    """Return the ``device.toml`` that `fleetfed join` has written.

    Raises:
        ConfigError: No device has joined, or this account may not read its files.
    """
    path = layout.DEVICE_SETTINGS
    if not os.path.isdir(path.parent):
        raise ConfigError(f"no device has joined in {layout.STATE}. Run `fleetfed join`, or pass --config FILE")
    if not os.access(path.parent, os.R_OK):
        raise ConfigError(f"cannot read {path.parent}: permission denied. Run this command with sudo")
    return path


def run_as(uid: int, arguments: list[str]) -> int:
    """Let root run `fleetfed-device` as the device's account, whose files can name code. Return the exit code.

    The command gets neither root's environment nor its terminal.

    Raises:
        ConfigError: There is no such account.
    """
    try:
        account = pwd.getpwuid(uid)
    except KeyError:
        raise ConfigError(f"the device's files belong to the unknown user {uid}. Pass --config FILE") from None
    with subprocess.Popen(
        [sys.executable, "-P", "-u", "-m", "fleetfed.device", *arguments],
        user=uid,
        group=account.pw_gid,
        extra_groups=os.getgrouplist(account.pw_name, account.pw_gid),
        env={"PATH": os.defpath, "HOME": account.pw_dir, "LANG": "C.UTF-8"},
        cwd="/",
        start_new_session=True,
        stdin=subprocess.DEVNULL,
        stdout=subprocess.PIPE,
        stderr=subprocess.PIPE,
        errors="replace",
    ) as child:
        errors = threading.Thread(target=_relay, args=(child.stderr, sys.stderr))
        errors.start()
        try:
            assert child.stdout is not None
            _relay(child.stdout, sys.stdout)
            return child.wait()
        finally:
            child.kill()
            errors.join()


def _relay(source: IO[str], target: TextIO) -> None:
    """Copy lines, with control characters escaped."""
    while line := source.readline(_LONGEST_LINE):
        console.print_lines(line.removesuffix("\n"), file=target)
