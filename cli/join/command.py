"""The steps of `fleetfed join`: read the invitation, check everything, install, start, and report."""

from __future__ import annotations

import argparse
import os
import sys
from collections.abc import Sequence
from pathlib import Path
from typing import Final

from fleetfed.cli import exits
from fleetfed.cli.join import foreground, systemd
from fleetfed.cli.join.install import Installation, check_date
from fleetfed.cli.join.parser import VARIABLE, make_parser
from fleetfed.cli.join.services import KINDS, LocalService
from fleetfed.cli.join.settings import merged, parse_assignments
from fleetfed.cli.join.unit import render_unit
from fleetfed.shared import config
from fleetfed.shared.control.errors import NoAnswerError, RejectedError
from fleetfed.shared.control.operator_file import user_operator_file
from fleetfed.shared.errors import ConfigError, FleetFedError, RemoteProtocolError
from fleetfed.shared.system import console
from fleetfed.shared.trust.invitation import PREFIX, Invitation, parse_invitation

_SHARED_HOST: Final = "Whoever controls a host with the coordinator and the hub or a gateway can read single updates"
_Outcomes = dict[LocalService, tuple[bool | None, str]]
"""Whether each service is connected, or None if it was not started, and its problem."""


@console.exit_quietly
def main(arguments: Sequence[str]) -> int:
    """Run the command; return its exit code."""
    options = make_parser().parse_args(arguments)
    try:
        return _check(options) if options.check else _join(options)
    except BrokenPipeError:
        raise
    except RemoteProtocolError as error:
        return exits.report(ConfigError(str(error)), as_json=options.json)
    except (FleetFedError, OSError) as error:
        return exits.report(error, as_json=options.json)


def _check(options: argparse.Namespace) -> int:
    problems = {each: each.problem() for each in _services(options, None)}
    return _report(options, {each: (not problem, problem) for each, problem in problems.items()}, changed=False)


def _join(options: argparse.Namespace) -> int:
    invitation = _read_invitation(options.invitation or os.environ.get(VARIABLE, ""))
    services = _services(options, invitation)
    _check_options(options, invitation, services)
    is_operator = services[0].name == "operator"
    uses_systemd = options.dir is None and not is_operator
    if uses_systemd:
        systemd.require_root(booted=not options.first_boot)
    if not is_operator:
        _check_host(options, services)
    installations = _plan(options, invitation, services)
    for each in installations if uses_systemd else ():
        render_unit(each.service, each.table)
    if invitation is not None and options.first_boot:
        check_date(invitation)
        systemd.join_at_first_boot(invitation, installations[0].table, ["--tpm"] if options.tpm else [])
        return _report(options, {}, "Each copy of this system joins at its next boot. Shut down, and copy the disk.")
    if (uses_systemd or options.run) and any(each.name == "broker" for each in services):
        _require_mosquitto(install=uses_systemd)
    changes = [each.apply() for each in installations]
    if options.request:
        return _report(options, {}, "Run `fleetfed enroller sign` on the hub, then join again with --response FILE.")
    if options.run:
        return foreground.run(services)
    outcomes: _Outcomes = dict.fromkeys(services, (None, ""))
    if is_operator:
        outcomes[services[0]] = _try_operator(services[0].config_file, options.timeout)
    for each in installations if uses_systemd else ():
        changes.append(systemd.start(each.service, each.table))
        # A service depends on the earlier ones, so waiting is futile after one has failed.
        has_failed = any(connected is False for connected, _ in outcomes.values())
        outcomes[each.service] = systemd.wait(each.service, 0 if has_failed else options.timeout)
    return _report(options, outcomes, changed=any(changes))


def _read_invitation(given: str) -> Invitation | None:
    if given == "-":
        return parse_invitation(sys.stdin.buffer.read().decode(errors="replace"))
    if os.path.exists(given) and not os.path.isdir(given):
        return parse_invitation(Path(given).read_text(errors="replace"))
    if given and PREFIX not in given:
        raise ConfigError(f"{given[:60]!r} is neither a file nor an invitation, which starts with {PREFIX!r}")
    return parse_invitation(given) if given else None


def _service(options: argparse.Namespace, name: str) -> LocalService:
    if name not in KINDS:
        raise ConfigError(f"the invitation has the unknown service {name!r}. Install the operator's FleetFed version")
    if name == "operator":
        return LocalService(name, (options.dir or user_operator_file().parent).absolute())
    return LocalService(name, systemd.home(name) if options.dir is None else options.dir.absolute() / name)


def _joined(options: argparse.Namespace) -> list[str]:
    return [name for name in KINDS if name != "operator" and _service(options, name).record()]


def _services(options: argparse.Namespace, invitation: Invitation | None) -> list[LocalService]:
    """Return the services of the invitation, or else those that have joined."""
    names = _joined(options) if invitation is None else [each.service for each in invitation.services] or ["device"]
    if not names:
        raise ConfigError(
            f"this machine has not joined a fleet. Pass the output of `fleetfed invite`, or set {VARIABLE}"
        )
    if missing := set(options.only or ()).difference(names):
        raise ConfigError(f"--only {min(missing)}: expected one of {', '.join(names)}")
    return [_service(options, name) for name in names if not options.only or name in options.only]


def _check_options(options: argparse.Namespace, invitation: Invitation | None, services: list[LocalService]) -> None:
    for name in ("first_boot", "replace", "hardware", "tpm", "request", "response"):
        if getattr(options, name) and (invitation is None or invitation.services):
            raise ConfigError(f"--{name.replace('_', '-')} needs the output of `fleetfed invite device`")
    if options.run and (options.dir is None or services[0].name == "operator"):
        raise ConfigError("--run needs --dir DIRECTORY, and the invitation of a server or a device")
    if options.first_boot and (options.dir or options.hardware or options.request or options.response):
        raise ConfigError("--first-boot cannot be combined with --dir, --hardware, --request or --response")
    if (options.first_boot or (options.request and not options.replace)) and services[0].record():
        raise ConfigError(f"this machine already has an identity. Stop the device, and delete {services[0].directory}")


def _check_host(options: argparse.Namespace, services: list[LocalService]) -> None:
    def is_shared(names: set[str]) -> bool:
        return "coordinator" in names and not names.isdisjoint({"enroller", "gateway"})

    before = set(_joined(options))
    if is_shared(before | {each.name for each in services}) and not is_shared(before):
        if not options.one_host:
            raise ConfigError(f"{_SHARED_HOST}. Use another host, or accept that with --one-host")
        console.print_lines(f"warning: {_SHARED_HOST}.", file=sys.stderr)


def _plan(
    options: argparse.Namespace, invitation: Invitation | None, services: list[LocalService]
) -> list[Installation]:
    declared, changes = config.read(options.settings) if options.settings else {}, parse_assignments(options.set)
    if options.data:
        changes = merged(changes, {"device": {"data": {"path": str(options.data.absolute())}}})
    names = [each.name for each in services]
    unknown = [name for name, table in declared.items() if name not in KINDS or not isinstance(table, dict)]
    if unknown := unknown or sorted(changes.keys() - set(names)):
        raise ConfigError(f"there are settings for {unknown[0]!r}, but the services here are: {', '.join(names)}")
    return [
        Installation(each, invitation, options, declared=declared.get(each.name), changes=changes.get(each.name, {}))
        for each in services
    ]


def _require_mosquitto(*, install: bool) -> None:
    from fleetfed.broker.mosquitto import find_mosquitto, probe

    if install and find_mosquitto() is None:
        console.print_lines("Installing Mosquitto.", file=sys.stderr)
        systemd.install_mosquitto()
    probe()


def _try_operator(path: Path, seconds: float) -> tuple[bool, str]:
    from fleetfed.cli.control import ask
    from fleetfed.shared.control import commands

    try:
        ask(path, commands.GetStatus(), timeout=seconds)
    except (NoAnswerError, RejectedError) as error:
        return False, str(error)
    return True, ""


def _report(options: argparse.Namespace, outcomes: _Outcomes, note: str = "", *, changed: bool = True) -> int:
    rows, lines = [], [note] if note else []
    for service, (connected, problem) in outcomes.items():
        name = record.id if (record := service.record()) else ""
        rows.append({"service": service.name, "id": name, "directory": str(service.directory), "problem": problem})
        if connected is None:
            text = f"installed in {service.directory}. Add --run to start it"
        elif connected:
            text = f"connected, but {problem}" if problem else "connected"
        else:
            text = problem or "not connected"
        lines.append(f"{service.name if name == service.name else f'{service.name} {name}'}: {text}")
    if options.json:
        print(console.to_json({"changed": changed, "services": rows}))
    else:
        console.print_lines(*lines)
    return int(any(connected is False for connected, _ in outcomes.values()))
