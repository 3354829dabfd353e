"""Render the hardened systemd unit of a service."""

from __future__ import annotations

import re
import sys
from collections.abc import Iterable
from pathlib import Path
from typing import Final

from fleetfed.cli.join import low_ports, mounts
from fleetfed.cli.join.services import LocalService
from fleetfed.cli.join.settings import Table
from fleetfed.shared.errors import ConfigError
from fleetfed.shared.system import layout

_UNIT_TEMPLATE: Final = """\
# Written by `fleetfed join`. Change it with `systemctl edit fleetfed-{name}`.
[Unit]
Description=FleetFed {name}
Wants=network-online.target
After=network-online.target
StartLimitIntervalSec=0

[Service]
Type=notify
NotifyAccess=main
User=fleetfed-{name}
Group=fleetfed-{name}
ExecStart={command}
Restart=always
RestartSec=5
TimeoutStartSec=180
TimeoutStopSec=30
WatchdogSec=60
StateDirectory=fleetfed/{name}
StateDirectoryMode=0710
UMask=0077
Environment=PYTHONUNBUFFERED=1 OPENBLAS_NUM_THREADS=1 OMP_NUM_THREADS=1
TasksMax=128
NoNewPrivileges=yes
ProtectSystem=strict
ProtectHome=tmpfs
PrivateTmp=yes
ProtectClock=yes
ProtectHostname=yes
ProtectKernelLogs=yes
ProtectKernelModules=yes
ProtectKernelTunables=yes
ProtectControlGroups=yes
ProtectProc=invisible
RestrictAddressFamilies=AF_INET AF_INET6 AF_UNIX
RestrictNamespaces=yes
RestrictRealtime=yes
RestrictSUIDSGID=yes
LockPersonality=yes
RemoveIPC=yes
KeyringMode=private
SystemCallArchitectures=native
SystemCallFilter=@system-service
SystemCallFilter=~@privileged @resources
SystemCallErrorNumber=EPERM
{own}
"""
"""Do not add ``ProcSubset=pid``: XNNPACK needs /proc/cpuinfo, and the process metrics need /proc/stat."""
_SERVICE_DIRECTIVES: Final = {
    "enroller": ("MemoryMax=512M",),
    "broker": ("MemoryMax=1G", "LimitNOFILE=65536"),
    # The coordinator's workers need `setpriority` to lower their own priority.
    "coordinator": ("MemoryMax=2G", "SystemCallFilter=setpriority"),
    "gateway": ("MemoryMax=1G",),
    # Other programs on the device take priority. If the OOM killer ends training, that costs only one round.
    "device": ("MemoryMax=768M", "CPUWeight=50", "OOMScoreAdjust=500", "OOMPolicy=continue"),
}
_NO_CAPABILITY_DIRECTIVES: Final = ("CapabilityBoundingSet=", "AmbientCapabilities=", "PrivateUsers=yes")
_LOW_PORT_DIRECTIVES: Final = ("CapabilityBoundingSet=CAP_NET_BIND_SERVICE", "AmbientCapabilities=CAP_NET_BIND_SERVICE")
"""These omit ``PrivateUsers``: a capability in a private user namespace does not count on the host's network."""
_TPM_DIRECTIVES: Final = ("DevicePolicy=closed", "DeviceAllow=/dev/tpmrm0 rw", "SupplementaryGroups=tss")
_SAFE_WORD_PATTERN: Final = re.compile(r"[\w./@+=,-]([\w./@+=, -]*[\w./@+=,-])?")
"""Matches text that a unit reads literally: no line break, quote, backslash, specifier, variable, colon or semicolon.
"""

_TRIAL_TEMPLATE: Final = """

[Service]
Type=oneshot
User=fleetfed-{name}
ExecCondition=
ExecStartPre=
ExecStart=
ExecStart={command}
ExecStartPost=
ExecStop=
ExecStopPost=
Restart=no
WatchdogSec=0
TimeoutStartSec={seconds}
RuntimeDirectoryPreserve=yes
StandardOutput=file:{output}
StandardError=journal
SyslogIdentifier=fleetfed-trial
"""
"""This is appended to a service's unit. It replaces the command, and keeps the sandbox and the environment."""

_FIRST_BOOT_TEMPLATE: Final = """\
# Written by `fleetfed join --first-boot`.
[Unit]
Description=Join the FleetFed fleet
Wants=network-online.target
After=network-online.target
ConditionPathExists={settings}
StartLimitIntervalSec=0

[Service]
ExecStart={command}
ExecStopPost=/bin/sh -c 'test "$$EXIT_STATUS" != 0 || rm {settings}'
Restart=on-failure
RestartSec=60
"""

_BOOT_TEMPLATE: Final = """\
# Part of FleetFed. To keep one service off, use `systemctl mask`.
[Unit]
Description=Start the FleetFed services that have joined
RequiresMountsFor={state}
ConditionPathIsDirectory={config}
StartLimitIntervalSec=0

[Service]
ExecStart={command} join --boot
Restart=on-failure
RestartSec=60

[Install]
WantedBy=multi-user.target
"""


def render_unit(service: LocalService, settings: Table, *, tpm: bool = False) -> str:
    """Return the unit of a service with these settings. With ``tpm``, it may use the TPM.

    Raises:
        ConfigError: A path is unsafe, or the service's account could not read the software or the data.
    """
    directives = list(_SERVICE_DIRECTIVES[service.name])
    if low_ports.needs_capability(service, settings):
        directives.extend(_LOW_PORT_DIRECTIVES)
    else:
        directives.extend(_NO_CAPABILITY_DIRECTIVES)
    if tpm:
        directives.extend(_TPM_DIRECTIVES)
    else:
        directives.append("PrivateDevices=yes")
    tasks = [settings, *settings.get("tasks", {}).values()]
    if any("sensors" in task.get("data", {}) for task in tasks):
        # The sensor process lowers its own priority.
        directives.append("SystemCallFilter=setpriority")
    for path in mounts.readable_paths(service, settings):
        directives.append(f"BindReadOnlyPaths={unit_word(f'-{path}')}")
    for path in mounts.writable_paths(service, settings):
        directives.append(f"ReadWritePaths={unit_word(path)}")
    return _UNIT_TEMPLATE.format(
        name=unit_word(service.name), command=_command(service.command()), own="\n".join(directives)
    )


def render_trial(service: LocalService, unit: str, command: Iterable[str], *, output: Path, seconds: int) -> str:
    """Return a unit that runs a command once, for at most ``seconds``, exactly as the service's ``unit`` would."""
    return unit + _TRIAL_TEMPLATE.format(
        name=unit_word(service.name),
        command=_command(command),
        seconds=unit_word(str(seconds)),
        output=unit_word(output),
    )


def render_first_boot(invitation: Path, settings: Path, arguments: Iterable[str]) -> str:
    """Return the unit that runs `fleetfed join` until it succeeds, and then deletes the settings that enable it."""
    join = [*boot_program(), "join", str(invitation), "--settings", str(settings)]
    return _FIRST_BOOT_TEMPLATE.format(settings=unit_word(settings), command=_command([*join, *arguments]))


def boot_program() -> list[str]:
    """Return the `fleetfed` command for units that run at boot. With Debian packages, it follows upgrades."""
    if layout.is_packaged():
        return [str(layout.CURRENT_RELEASE_LINK / "bin/fleetfed")]
    return [sys.executable, "-P", "-m", "fleetfed.cli"]


def render_boot(program: Iterable[str]) -> str:
    """Return the only permanent unit. It runs the `fleetfed` command ``program`` to write and start the other units."""
    return _BOOT_TEMPLATE.format(
        state=layout.STATE_DIRECTORY, config=layout.CONFIG_DIRECTORY, command=_command(program)
    )


def unit_word(value: str | Path) -> str:
    """Return a value as one word of a unit. Every value that is not a constant of this module passes through here.

    Raises:
        ConfigError: The value has a character that is not known to be safe. Nothing is ever escaped.
    """
    text = str(value)
    if not _SAFE_WORD_PATTERN.fullmatch(text):
        raise ConfigError(
            f"a systemd unit cannot name {text.removeprefix('-')!r}. Use a path with only letters, digits, inner "
            "spaces and ./@+=,-_"
        )
    return f'"{text}"' if " " in text else text


def _command(words: Iterable[str]) -> str:
    return " ".join(map(unit_word, words))
