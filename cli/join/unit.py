"""Render the hardened systemd unit of a service."""

from __future__ import annotations

import stat
import sys
from collections.abc import Iterable
from pathlib import Path
from typing import Final

from fleetfed.cli.join.services import LocalService
from fleetfed.cli.join.settings import Table
from fleetfed.shared.errors import ConfigError

_UNIT: Final = """\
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
StateDirectory=fleetfed-{name}
StateDirectoryMode=0710
UMask=0077
Environment=PYTHONUNBUFFERED=1 OPENBLAS_NUM_THREADS=1 OMP_NUM_THREADS=1
TasksMax=128
{own}
NoNewPrivileges=yes
CapabilityBoundingSet=
AmbientCapabilities=
ProtectSystem=strict
ProtectHome=tmpfs
PrivateTmp=yes
PrivateUsers=yes
ProtectClock=yes
ProtectHostname=yes
ProtectKernelLogs=yes
ProtectKernelModules=yes
ProtectKernelTunables=yes
ProtectControlGroups=yes
ProtectProc=invisible
ProcSubset=pid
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

[Install]
WantedBy=multi-user.target
"""
_OWN: Final = {
    "enroller": ("MemoryMax=512M",),
    "broker": ("MemoryMax=1G", "LimitNOFILE=65536"),
    "coordinator": ("MemoryMax=2G",),
    "gateway": ("MemoryMax=1G",),
    # The device's other processes take priority. If the OOM killer ends training, that costs only one round.
    "device": ("MemoryMax=768M", "CPUWeight=50", "OOMScoreAdjust=500", "OOMPolicy=continue"),
}
_TPM: Final = ("DevicePolicy=closed", "DeviceAllow=/dev/tpmrm0 rw", "SupplementaryGroups=tss")
_HIDDEN: Final = ("/home", "/root", "/tmp", "/var/tmp")  # noqa: S108 - what ProtectHome and PrivateTmp hide

_FIRST_BOOT: Final = """\
# Written by `fleetfed join --first-boot`.
[Unit]
Description=Join the FleetFed fleet
Wants=network-online.target
After=network-online.target
ConditionPathExists={invitation}
StartLimitIntervalSec=0

[Service]
ExecStart={command}
ExecStopPost=/bin/sh -c 'test "$$EXIT_STATUS" != 0 || rm {invitation}'
Restart=on-failure
RestartSec=60

[Install]
WantedBy=multi-user.target
"""


def render_unit(service: LocalService, settings: Table, *, tpm: bool = False) -> str:
    """Return the unit of a service with these settings. With ``tpm``, it may use the TPM.

    Raises:
        ConfigError: The service's account could not read the software or the data.
    """
    own = [*_OWN[service.name], *(_TPM if tpm else ["PrivateDevices=yes"])]
    own += [f"BindReadOnlyPaths={_quote(f'-{each}')}" for each in _hidden(service, settings)]
    if (store := settings.get("storage", {}).get("blobs", "").removeprefix("file://")).startswith("/"):
        own.append(f"ReadWritePaths={_quote(store)}")
    return _UNIT.format(name=service.name, command=_command(service.command()), own="\n".join(own))


def render_first_boot(invitation: Path, arguments: Iterable[str]) -> str:
    """Return the unit that runs `fleetfed join` until it succeeds, and then deletes the invitation."""
    command = _command([sys.executable, "-P", "-m", "fleetfed.cli", "join", str(invitation), *arguments])
    return _FIRST_BOOT.format(invitation=invitation, command=command)


def _hidden(service: LocalService, settings: Table) -> list[Path]:
    """Return the directories with software and data that the sandbox would hide."""
    needed = {Path(sys.prefix), Path(sys.base_prefix), Path(__file__).resolve().parents[2]}
    for task in (settings, *settings.get("tasks", {}).values()):
        for source in filter(None, (task.get(table, {}).get("path") for table in ("data", "validation"))):
            # A file that is mounted alone keeps its old content when it is replaced.
            path = service.directory / source
            needed.add(path if path.is_dir() else path.parent)
    names = {name for each in needed for name in (each, each.resolve())}
    hidden = sorted(each for each in names if any(map(each.is_relative_to, _HIDDEN)))
    for each in hidden:
        if str(each) in _HIDDEN or (each.exists() and not each.stat().st_mode & stat.S_IXOTH):
            raise ConfigError(
                f"the account fleetfed-{service.name} cannot use {each}. Put data in a readable directory of its own, "
                "such as /srv/data, and software in /opt"
            )
    return hidden


def _command(words: Iterable[str]) -> str:
    return " ".join(map(_quote, words)).replace("$", "$$")


def _quote(word: str) -> str:
    text = word.replace("\\", "\\\\").replace('"', '\\"').replace("\n", "\\n").replace("%", "%%")
    return f'"{text}"' if " " in text or "'" in text else text
