"""Run services under systemd, each in its own account, and wait until they are connected."""

from __future__ import annotations

import hashlib
import math
import os
import pwd
import shutil
import subprocess
import time
from collections.abc import Iterable
from contextlib import suppress
from pathlib import Path
from typing import Final

from fleetfed.cli.join.services import LocalService
from fleetfed.cli.join.settings import Table, to_toml
from fleetfed.cli.join.unit import render_first_boot, render_unit
from fleetfed.shared.control.errors import CommandFailedError
from fleetfed.shared.errors import ConfigError
from fleetfed.shared.system.files import write_atomic
from fleetfed.shared.trust.invitation import Invitation

_UNITS: Final = Path("/etc/systemd/system")
_IMAGE: Final = Path("/etc/fleetfed")
_LINKS: Final = Path("/var/lib/fleetfed")
"""Where applications look for the released models."""
_SETTLE: Final = 10.0
"""Seconds for which a connected service may still wait for the fleet's retained messages."""
_STEADY: Final = 3.0
"""Seconds that a connection must last. A broker accepts a member that its access list lacks, until that publishes."""


def home(name: str) -> Path:
    """Return the directory of a service."""
    return Path("/var/lib") / f"fleetfed-{name}"


def require_root(*, booted: bool = True) -> None:
    """Raise `ConfigError` unless this process can install units. With ``booted``, systemd must be running."""
    if booted and not Path("/run/systemd/system").is_dir():
        raise ConfigError("this machine does not run systemd. To run in the foreground, add --dir DIRECTORY --run")
    if os.geteuid():
        raise ConfigError("installing a service needs root. Use sudo, or add --dir DIRECTORY --run")


def install_mosquitto() -> None:
    """Install the distribution's package, if the machine has apt."""
    if shutil.which("apt-get"):
        _run("apt-get", "update")
        _run("apt-get", "-o", "DPkg::Lock::Timeout=120", "install", "--yes", "--no-install-recommends", "mosquitto")
        # The package starts a broker of its own, which the fleet does not use.
        _run("systemctl", "disable", "--now", "mosquitto")


def start(service: LocalService, settings: Table) -> bool:
    """Create the account and the unit. Restart the service if it has changed; return whether it has.

    Raises:
        CommandFailedError: A system command failed.
    """
    name, directory = service.directory.name, service.directory
    try:
        pwd.getpwnam(name)
    except KeyError:
        _run("useradd", "--system", "--user-group", "--home-dir", str(directory), "--shell", "/usr/sbin/nologin", name)
    if not directory.stat().st_uid:
        _run("chown", "-R", "-h", f"{name}:", str(directory))
    if service.name == "device":
        _link_releases(directory / settings["state"])
    record = service.record()
    # With this digest, the unit differs whenever the service must restart, even after a manual edit of its settings.
    digest = hashlib.sha256(f"{record} {to_toml(settings)}".encode()).hexdigest()[:16]
    text = f"{render_unit(service, settings, tpm=bool(record and record.tpm))}# Identity and settings: {digest}\n"
    path = _UNITS / f"{name}.service"
    if changed := not path.exists() or path.read_text() != text:
        if path.exists():
            _run("systemctl", "stop", name)
        write_atomic(path, text.encode())
    _run("systemctl", "enable", name)
    _run("systemctl", "start", "--no-block", name)
    return changed


def _link_releases(state: Path) -> None:
    if not _LINKS.exists():
        _LINKS.mkdir()
        _LINKS.chmod(0o755)
    for name in ("release", "tasks"):
        with suppress(FileExistsError):
            (_LINKS / name).symlink_to(state / name)


def wait(service: LocalService, seconds: float) -> tuple[bool, str]:
    """Wait for a service. Return whether it is connected, and why it cannot work yet."""
    name, deadline = service.directory.name, time.monotonic() + seconds
    since = math.inf
    while True:
        shown = _run("systemctl", "show", "--property=ActiveState,SubState,StatusText,MainPID", name)
        unit = dict(line.split("=", 1) for line in shown.splitlines())
        if unit["SubState"] in ("auto-restart", "failed"):
            log = _run("journalctl", f"_SYSTEMD_UNIT={name}.service", "--lines=1", "--output=cat").strip()
            return False, f"it exited: {log}. See `journalctl -u {name}`"
        problem = service.problem(int(unit["MainPID"]))
        # A service tells systemd that it is ready once it is connected.
        is_connected = unit["ActiveState"] == "active" and unit["StatusText"] != "not connected"
        now = time.monotonic()
        since = min(since, now) if is_connected else math.inf
        if now >= min(deadline, since + (_SETTLE if problem else _STEADY)):
            if not is_connected:
                problem = f"{problem or 'it is still starting'}. It keeps trying; see `sudo fleetfed join --check`"
            return is_connected, problem
        time.sleep(1)


def join_at_first_boot(invitation: Invitation, settings: Table, arguments: Iterable[str]) -> None:
    """Make every copy of this system join as a device when it boots. This also works in a chroot."""
    saved, settings_file = _IMAGE / "device.invitation", _IMAGE / "first-boot.toml"
    write_atomic(saved, invitation.to_text().encode(), mode=0o600)
    write_atomic(settings_file, to_toml({"device": settings}).encode(), mode=0o600)
    text = render_first_boot(saved, ["--settings", str(settings_file), *arguments])
    write_atomic(_UNITS / "fleetfed-join.service", text.encode())
    _run("systemctl", "enable", "fleetfed-join")


def _run(*command: str) -> str:
    path = f"{os.environ.get('PATH', os.defpath)}:/usr/sbin:/sbin"
    environment = os.environ | {"PATH": path, "DEBIAN_FRONTEND": "noninteractive"}
    done = subprocess.run(
        command, env=environment, stdin=subprocess.DEVNULL, capture_output=True, text=True, check=False
    )
    if done.returncode:
        raise CommandFailedError(f"`{' '.join(command)}` failed: {done.stderr.strip()}. Fix that, and join again")
    return done.stdout
