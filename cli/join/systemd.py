"""Run services under systemd, each in its own account, and wait until they are connected."""

from __future__ import annotations

import hashlib
import json
import math
import os
import pwd
import shlex
import shutil
import subprocess
import sys
import tempfile
import time
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path
from typing import Final

from fleetfed.cli.join import low_ports
from fleetfed.cli.join.outcome import Check, Outcome
from fleetfed.cli.join.owner import as_owner
from fleetfed.cli.join.persistence import is_in_memory, reboot_warning
from fleetfed.cli.join.services import LocalService
from fleetfed.cli.join.settings import Table
from fleetfed.cli.join.unit import boot_program, render_boot, render_unit, unit_word
from fleetfed.shared.assignments import split_assignment
from fleetfed.shared.control.errors import CommandFailedError
from fleetfed.shared.errors import ConfigError
from fleetfed.shared.system import console, health, layout
from fleetfed.shared.system.files import other_owner, write_atomic
from fleetfed.shared.system.systemd import Condition, parse_status

_STATUS_FILE_ATTEMPTS: Final = 12
_RUNTIME_UNIT_DIRECTORY: Final = Path("/run/systemd/system")
"""Units here are erased by a reboot. The `boot` module explains why that is intended."""
_STARTED_MARKER_DIRECTORY: Final = Path("/run/fleetfed-started")
_PERMANENT_UNIT_DIRECTORY: Final = Path("/etc/systemd/system")
_RETAINED_MESSAGES_WAIT_SECONDS: Final = 10.0
"""A connected service may wait this long for the fleet's retained messages."""
_MIN_CONNECTED_SECONDS: Final = 3.0
"""A connection must last this long: a broker accepts an unlisted member, but only until the member publishes."""
_WRITE_TEST_BYTES: Final = 1 << 18


def local_service(name: str) -> LocalService:
    """Return a service with the directories that it has under systemd."""
    return LocalService(name, layout.STATE_DIRECTORY / name, layout.CONFIG_DIRECTORY / name)


def is_running() -> bool:
    """Return whether systemd has booted this machine."""
    return Path("/run/systemd/system").is_dir()


def require_root(*, booted: bool = True) -> None:
    """Raise `ConfigError` unless this process can install units. With ``booted``, systemd must be running."""
    if booted and not is_running():
        raise ConfigError("this machine does not run systemd. To run in the foreground, add --dir DIRECTORY --run")
    if os.geteuid():
        raise ConfigError("installing a service needs root. Use sudo, or add --dir DIRECTORY --run")
    if other_owner(layout.CONFIG_DIRECTORY):
        raise ConfigError(f"{layout.STATE_DIRECTORY} must belong to root. Move that directory away, or use --dir")
    if layout.CURRENT_RELEASE_LINK.exists() and not layout.is_packaged():
        raise ConfigError("this machine has FleetFed's packages, but this command is from pip. Run /usr/bin/fleetfed")


def install_mosquitto() -> None:
    """Install the distribution's Mosquitto package, if the machine has apt."""
    if shutil.which("apt-get"):
        _run("apt-get", "update")
        _run("apt-get", "-o", "DPkg::Lock::Timeout=120", "install", "--yes", "--no-install-recommends", "mosquitto")
        # The package starts a broker of its own, which the fleet does not use.
        _run("systemctl", "disable", "--now", "mosquitto")


def prepare(services: Sequence[LocalService]) -> None:
    """Create the accounts and root's directories. If this fails, the invitation has not been used yet.

    Raises:
        ConfigError: A unit in ``/etc`` would override the service's runtime unit.
        CommandFailedError: A system command failed.
    """
    for directory in (layout.STATE_DIRECTORY, layout.CONFIG_DIRECTORY):
        directory.mkdir(exist_ok=True)
        directory.chmod(0o755)
    for service in services:
        overriding_unit = _PERMANENT_UNIT_DIRECTORY / f"{service.account}.service"
        if overriding_unit.is_file():
            raise ConfigError(
                f"{overriding_unit} would hide the service's unit. Delete it, and use `systemctl edit` instead"
            )
        try:
            pwd.getpwnam(service.account)
        except KeyError:
            home = f"--home-dir={service.directory}"
            _run("useradd", "--system", "--user-group", home, "--shell=/usr/sbin/nologin", service.account)


def require_writable() -> None:
    """Raise `ConfigError` unless the state directory is writable and has room for an identity."""
    try:
        layout.STATE_DIRECTORY.mkdir(exist_ok=True)
        with tempfile.TemporaryFile(dir=layout.STATE_DIRECTORY, buffering=0) as file:
            file.write(bytes(_WRITE_TEST_BYTES))
            os.fsync(file.fileno())
    except OSError as error:
        raise ConfigError(
            f"cannot write to {layout.STATE_DIRECTORY}: {error.strerror}. Mount a writable partition there, "
            "and join again"
        ) from error


def require_persistent() -> None:
    """Raise `ConfigError` if a reboot would delete the identity and the privacy ledger. Warn if it might."""
    warning = reboot_warning(layout.STATE_DIRECTORY)
    if is_in_memory(layout.STATE_DIRECTORY):
        raise ConfigError(f"{warning}, and join again")
    if warning:
        console.print_lines(f"warning: {warning}.", file=sys.stderr)


def warn_unless_memory_is_limited(cgroups: Path = Path("/sys/fs/cgroup")) -> None:
    """Warn if the kernel has no memory cgroup (v1 or v2). systemd then ignores ``MemoryMax`` silently."""
    controllers = cgroups / "cgroup.controllers"
    if controllers.exists():
        is_limited = "memory" in controllers.read_text().split()
    else:
        is_limited = (cgroups / "memory/memory.limit_in_bytes").exists()
    if not is_limited:
        console.print_lines(
            "warning: this system does not enforce the services' memory limits, because the memory cgroup is off. "
            "Add cgroup_enable=memory to the kernel's command line, and reboot. On Raspberry Pi OS, that line is in "
            "/boot/firmware/cmdline.txt.",
            file=sys.stderr,
        )


def enable_boot(*, replace: bool) -> None:
    """Install the boot unit for a pip installation. An existing boot unit is overwritten only with ``replace``."""
    path = _PERMANENT_UNIT_DIRECTORY / "fleetfed.service"
    if layout.is_packaged() or (path.exists() and not replace):
        return
    if other_owner(Path(sys.prefix)):
        message = f"warning: root runs {sys.prefix} at each boot, but another account can change it. Install in /opt."
        console.print_lines(message, file=sys.stderr)
    text = render_boot(boot_program()).encode()
    if not _has_content(path, text):
        write_atomic(path, text)
    _run("systemctl", "enable", path.name)


def was_started(service: LocalService) -> bool:
    """Return whether `start` has succeeded for the service since the boot."""
    return (_STARTED_MARKER_DIRECTORY / service.name).exists()


def is_masked(service: LocalService) -> bool:
    """Return whether the owner has masked the service's unit, for example to run it on a timer."""
    return (_PERMANENT_UNIT_DIRECTORY / f"{service.account}.service").is_char_device()


def hand_over(service: LocalService) -> bool:
    """Give the service's account its directory and read access to its settings; return whether the symlink changed.

    Raises:
        CommandFailedError: A system command failed.
    """
    name = service.account
    directory = service.directory
    # A recursive chown is safe only while root owns the directory: the service has then never had access to it.
    if not directory.lstat().st_uid:
        _run("chown", "-R", "-h", "-P", f"{name}:", str(directory))
    service.settings_file.parent.chmod(0o755)
    shutil.chown(service.settings_file, "root", name)
    service.settings_file.chmod(0o640)
    return bool(as_owner(directory, lambda: _link_settings(service)))


def _link_settings(service: LocalService) -> bool:
    """Symlink the settings into the service's directory, the base of relative paths; return whether the link is new."""
    link = service.config_file
    if link.is_symlink() and link.readlink() == service.settings_file:
        return False
    if os.path.lexists(link):
        ignored = link.replace(link.with_suffix(".ignored"))
        message = f"warning: {link} had been replaced, and is now {ignored.name}. Edit {service.settings_file} instead."
        console.print_lines(message, file=sys.stderr)
    link.symlink_to(service.settings_file)
    return True


def start(service: LocalService, settings: Table, *, restart: bool = False) -> bool:
    """Write the unit and start the service. Restart it and return True if the unit changed or ``restart`` is set.

    Raises:
        CommandFailedError: A system command failed.
    """
    name = service.account
    record = service.record()
    if service.name == "device":
        _link_releases(service.directory / settings["state"])
    if service.name == "broker":
        # This runs at every boot, because a distribution upgrade may have installed the AppArmor profile.
        _allow_in_apparmor(service.directory, low_port=low_ports.needs_capability(service, settings))
    # With this digest, the unit differs whenever the service must restart, even after a manual edit of its settings.
    state = json.dumps([repr(record), settings], sort_keys=True, default=str)
    digest = hashlib.sha256(state.encode()).hexdigest()[:16]
    text = render_unit(service, settings, tpm=bool(record and record.tpm))
    text += f"# Identity and settings: {unit_word(digest)}\n"
    path = _RUNTIME_UNIT_DIRECTORY / f"{name}.service"
    changed = restart or not _has_content(path, text.encode())
    if changed and path.exists():
        _run("systemctl", "stop", name)
    start_unit(name, text)
    write_atomic(_STARTED_MARKER_DIRECTORY / service.name, b"")
    return changed


def start_unit(name: str, text: str) -> None:
    """Write a unit unless it is up to date, and start it without waiting."""
    path = _RUNTIME_UNIT_DIRECTORY / f"{name}.service"
    if not _has_content(path, text.encode()):
        write_atomic(path, text.encode())
    # Reload even if the unit is unchanged, because the owner may have changed a drop-in.
    _run("systemctl", "daemon-reload")
    _run("systemctl", "start", "--no-block", name)


def _has_content(path: Path, data: bytes) -> bool:
    return path.exists() and path.read_bytes() == data


def _allow_in_apparmor(directory: Path, *, low_port: bool) -> None:
    # Imported late, because the device's container image has `join` but not the broker's code.
    from fleetfed.broker import apparmor

    try:
        apparmor.allow(directory, low_port=low_port)
    except (ConfigError, OSError) as error:
        # Only warn, because the kernel may not enforce the profile. If it does, the broker's check fails later.
        advice = apparmor.advice(directory, low_port=low_port)
        message = f"warning: cannot update Mosquitto's AppArmor profile: {error}. {advice}."
        console.print_lines(message, file=sys.stderr)


def _link_releases(state: Path) -> None:
    """Link the released models to where applications look for them."""
    for name in ("release", "tasks"):
        with suppress(FileExistsError):
            (layout.STATE_DIRECTORY / name).symlink_to(state / name)


def wait(service: LocalService, seconds: float) -> Outcome:
    """Wait until a service is connected or has exited, and check it."""
    name = service.account
    deadline = time.monotonic() + seconds
    connected_since = math.inf
    while True:
        unit = _unit_properties(name, "ActiveState", "SubState", "MainPID")
        # The service chooses this text, so it must not be parsed together with systemd's own values.
        condition, text = parse_status(_run("systemctl", "show", "--property=StatusText", "--value", name).strip())
        if unit["SubState"] in ("auto-restart", "failed"):
            return Outcome({Check.PROCESS: _describe_exit(name, "it exited")})
        pid = int(unit["MainPID"])
        if condition is Condition.STATE_UNUSABLE:
            # Such a service tells systemd that it is ready but does no work, so treat it as having exited.
            return Outcome({Check.PROCESS: _describe_unusable_state(service, pid, text)})
        problem = service.problem(pid)
        # A service tells systemd that it is ready once it is connected.
        is_connected = unit["ActiveState"] == "active" and condition is Condition.WORKING
        now = time.monotonic()
        if is_connected:
            connected_since = min(connected_since, now)
        else:
            connected_since = math.inf
        checks: dict[str, str] = {Check.PROCESS: "", Check.CONNECTION: "", Check.HEALTH: problem}
        if service.name == "device" and is_connected:
            checks[Check.SENSOR_BROKER] = service.sensor_broker_problem()
        required_seconds = _RETAINED_MESSAGES_WAIT_SECONDS if any(checks.values()) else _MIN_CONNECTED_SECONDS
        if now >= min(deadline, connected_since + required_seconds):
            if is_connected:
                return Outcome(checks)
            problem = f"{problem or 'it is still starting'}. It keeps trying; see `sudo fleetfed join --check`"
            return Outcome({Check.PROCESS: "", Check.CONNECTION: problem})
        time.sleep(1)


def soak(services: Sequence[LocalService], seconds: float) -> dict[LocalService, Outcome]:
    """Let the services run, and check them again."""
    before = {service: _unit_properties(service.account, "ActiveState", "InvocationID") for service in services}
    time.sleep(seconds)
    outcomes = {}
    for service in services:
        name = service.account
        was_queued = before[service]["ActiveState"] == "inactive"
        if was_queued or _unit_properties(name, "InvocationID")["InvocationID"] == before[service]["InvocationID"]:
            outcomes[service] = wait(service, 0)
        else:
            outcomes[service] = Outcome({Check.PROCESS: _describe_exit(name, f"it restarted within {seconds:g} s")})
    return outcomes


def unit_text(service: LocalService, settings: Table) -> str:
    """Return the unit that this release gives a service, followed by its drop-ins. Only root can write drop-ins."""
    record = service.record()
    parts = [render_unit(service, settings, tpm=bool(record and record.tpm))]
    drop_ins = _unit_properties(service.account, "DropInPaths").get("DropInPaths", "")
    for path in shlex.split(drop_ins):
        with suppress(FileNotFoundError):
            parts.append(Path(path).read_text())
    return "\n\n".join(parts)


def run_once(name: str, text: str) -> tuple[int, str]:
    """Run a temporary unit to its end, and remove it. Return its exit status, and how it ended.

    Raises:
        CommandFailedError: A system command failed.
    """
    path = _RUNTIME_UNIT_DIRECTORY / f"{name}.service"
    # Only root may read this unit, because it includes the drop-ins, which may hold secrets.
    write_atomic(path, text.encode(), mode=0o600)
    try:
        _run("systemctl", "start", path.name)
    except CommandFailedError:
        unit = _unit_properties(path.name, "Result", "ExecMainStatus")
        status = int(unit["ExecMainStatus"]) or 1
        return status, f"{unit['Result']}, status {status}: {_last_line(name)}"
    else:
        return 0, "status 0"
    finally:
        for verb in ("stop", "reset-failed"):
            with suppress(CommandFailedError):
                _run("systemctl", verb, path.name)
        path.unlink()


def _unit_properties(name: str, *properties: str) -> dict[str, str]:
    shown = _run("systemctl", "show", f"--property={','.join(properties)}", name)
    return dict(split_assignment(line) for line in shown.splitlines())


def _describe_unusable_state(service: LocalService, pid: int, beginning: str) -> str:
    """Return the service's own report. systemd has only its ``beginning``, but a full disk keeps it out of the file."""
    # The service notifies systemd before it writes its status file.
    for _ in range(_STATUS_FILE_ATTEMPTS):
        problem = service.problem(pid)
        if beginning in " ".join(problem.split()):
            return problem
        time.sleep(health.MIN_WRITE_INTERVAL_SECONDS)
    return console.printable(beginning)


def _describe_exit(name: str, event: str) -> str:
    return f"{event}: {_last_line(name)}. See `journalctl -u {name}`"


def _last_line(name: str) -> str:
    return _run("journalctl", f"_SYSTEMD_UNIT={name}.service", "--lines=1", "--output=cat").strip()


def _run(*command: str) -> str:
    path = f"{os.environ.get('PATH', os.defpath)}:/usr/sbin:/sbin"
    environment = os.environ | {"PATH": path, "DEBIAN_FRONTEND": "noninteractive"}
    process = subprocess.run(
        command,
        env=environment,
        stdin=subprocess.DEVNULL,
        capture_output=True,
        text=True,
        errors="replace",
        check=False,
    )
    if process.returncode:
        raise CommandFailedError(f"`{' '.join(command)}` failed: {process.stderr.strip()}. Fix that, and join again")
    return process.stdout
