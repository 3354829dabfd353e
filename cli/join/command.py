"""The steps of `fleetfed join`: read the invitation, check everything, install, start, and report."""

from __future__ import annotations

import argparse
import os
import signal
import sys
from collections.abc import Iterable, Sequence
from pathlib import Path
from typing import Final

from fleetfed.cli import exits
from fleetfed.cli.join import boot, first_boot, foreground, systemd, trial, upgrade
from fleetfed.cli.join.install import Installation, check_date
from fleetfed.cli.join.outcome import Check, Outcome
from fleetfed.cli.join.owner import as_owner
from fleetfed.cli.join.parser import VARIABLE, make_parser
from fleetfed.cli.join.services import KINDS, SERVERS_AND_DEVICE, JoinRecord, LocalService
from fleetfed.cli.join.settings import parse_changes
from fleetfed.cli.join.unit import render_unit
from fleetfed.shared import config
from fleetfed.shared.control.errors import NoAnswerError, RejectedError
from fleetfed.shared.control.operator_file import user_operator_file
from fleetfed.shared.errors import ConfigError, FleetFedError, RemoteProtocolError
from fleetfed.shared.system import console, layout
from fleetfed.shared.system.files import other_owner
from fleetfed.shared.trust.invitation import PREFIX, Invitation, parse_invitation

_SHARED_HOST: Final = "Whoever controls a host with the coordinator and the hub or a gateway can read single updates"
_LONGEST_SOAK: Final = 86_400
_Outcomes = dict[LocalService, Outcome]


@console.exit_quietly
def main(arguments: Sequence[str]) -> int:
    """Run the command; return its exit code."""
    options = make_parser().parse_args(arguments)
    try:
        if options.start or options.boot:
            if len(arguments) > 1:
                raise ConfigError("--start and --boot take no other argument")
            return boot.start_services(is_boot=options.boot)
        return _check(options) if options.check else _join(options)
    except BrokenPipeError:
        raise
    except RemoteProtocolError as error:
        return exits.report(ConfigError(str(error)), as_json=options.json)
    except (FleetFedError, OSError) as error:
        return exits.report(error, as_json=options.json)


def _check(options: argparse.Namespace) -> int:
    if options.upgrade_from or options.soak:
        raise ConfigError("--check cannot be combined with --upgrade-from or --soak")
    if options.dir is None and os.geteuid() and os.path.isdir(layout.CONFIG):
        raise ConfigError("only root can read the records of this machine's services. Use sudo")
    outcomes = {}
    for each in _services(options, None):
        problem = each.problem()
        outcomes[each] = Outcome({Check.HEALTH: problem}, note="" if problem else each.waits_for())
    _report(options, outcomes, changed=False)
    return int(any(each.problem_of(Check.HEALTH) for each in outcomes.values()))


def _join(options: argparse.Namespace) -> int:
    invitation = _take_invitation(options)
    services = _services(options, invitation)
    _check_options(options, invitation, services)
    is_operator = services[0].name == "operator"
    uses_systemd = options.dir is None and not is_operator
    if uses_systemd:
        systemd.require_root(booted=not options.first_boot)
    if not is_operator:
        _check_host(options, services)
    installations = _plan(options, invitation, services)
    if uses_systemd:
        _prepare_host(options, installations, is_invited=invitation is not None)
    if invitation is not None and options.first_boot:
        check_date(invitation)
        first_boot.prepare(invitation, installations[0].table, tpm=options.tpm)
        return _report(options, {}, "Each copy of this system joins at its next boot. Shut down, and copy the disk.")
    if (uses_systemd or options.run) and any(each.name == "broker" for each in services):
        _require_mosquitto(install=uses_systemd)

    if uses_systemd and invitation is None:
        return _rejoin(options, installations)
    changes = [each.apply() for each in installations]
    if options.request:
        return _report(options, {}, "Run `fleetfed enroller sign` on the hub, then join again with --response FILE.")
    if options.run:
        # A container joins again at every start, and a trial would keep its device offline each time.
        new = [each for each, change in zip(installations, changes, strict=True) if change]
        return _try_and_run(new, services)
    if uses_systemd:
        if services[0].name == "device":
            first_boot.erase_invitation()
        outcomes, changed = _start(options, installations, changes)
        return _report(options, outcomes, changed=changed)
    outcomes = {each.service: _try_unstarted(each) for each in installations}
    if is_operator:
        operator = services[0]
        # The settings name the key, which can name a library. So root does not load another account's.
        problem = as_owner(
            operator.directory,
            lambda: _try_operator(operator.config_file, options.timeout),
            seconds=options.timeout + 60,
        )
        outcomes[operator] = Outcome({Check.CONNECTION: str(problem)})
    return _report(options, outcomes, changed=any(changes))


def _prepare_host(options: argparse.Namespace, installations: list[Installation], *, is_invited: bool) -> None:
    """Do everything that this machine may be unable to do, before an invitation is used up."""
    for each in installations:
        render_unit(each.service, each.table)
    if is_invited:
        systemd.require_writable()
        if not options.first_boot:
            systemd.require_persistent()
    systemd.prepare([each.service for each in installations])
    # During an upgrade, a boot must still start the old release.
    systemd.enable_boot(replace=not options.upgrade_from)


def _start(
    options: argparse.Namespace, installations: list[Installation], changes: list[bool]
) -> tuple[_Outcomes, bool]:
    """Start the services under systemd, and check them. Also return whether anything changed."""
    outcomes: _Outcomes = {}
    timeout, changed = options.timeout, False
    for each, has_changed in zip(installations, changes, strict=True):
        is_relinked = systemd.hand_over(each.service)
        if systemd.is_masked(each.service):
            outcomes[each.service] = Outcome(note="its unit is masked, so it was not started")
            continue
        changed |= systemd.start(each.service, each.table, restart=has_changed or is_relinked)
        outcomes[each.service] = systemd.wait(each.service, timeout)
        if outcomes[each.service].failure:
            # A service depends on the earlier ones, so waiting is futile after one has failed.
            timeout = 0
    if options.soak:
        running = [each for each, outcome in outcomes.items() if outcome.checks.get(Check.PROCESS) == ""]
        outcomes |= systemd.soak(running, options.soak)
    for each in installations:
        if each.service.name == "device":
            started, tried = outcomes[each.service], trial.in_sandbox(each.service, each.table)
            outcomes[each.service] = Outcome(started.checks | tried.checks, started.note or tried.note)
    return outcomes, changed


def _try_and_run(changed: list[Installation], services: Sequence[LocalService]) -> int:
    """Run the services in the foreground. A device starts even after a failed trial, to report to the operator."""
    # As a container's first process, this one would ignore the signal.
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    try:
        outcomes = [_try_unstarted(each) for each in changed]
    except KeyboardInterrupt:
        return 0
    for outcome in outcomes:
        if outcome.failure:
            console.print_lines(f"warning: the device cannot train: {outcome.failure}", file=sys.stderr)
        elif warning := outcome.problem_of(Check.DATA) or outcome.note:
            console.print_lines(f"warning: device: {warning}", file=sys.stderr)
    return foreground.run(services)


def _try_unstarted(installation: Installation) -> Outcome:
    """Check a service that will run without systemd."""
    service = installation.service
    if service.name != "device":
        return Outcome()
    outcome = trial.without_systemd(service)
    source = installation.table.get("data", {}).get("path")
    if not outcome.checks and source and not os.path.exists(service.directory / source):
        return Outcome(
            {Check.DATA: f"{source} does not exist. Correct --data, or the device waits for it"}, outcome.note
        )
    return outcome


def _rejoin(options: argparse.Namespace, installations: list[Installation]) -> int:
    """Apply settings or this release to the services that have joined. A damaged one holds up no other."""
    intact, changes = [], []
    damaged: _Outcomes = {}
    for each in installations:
        try:
            has_changed = each.apply()
            has_changed |= systemd.hand_over(each.service)
        except (FleetFedError, OSError) as error:
            damaged[each.service] = Outcome({Check.PROCESS: str(error)})
        else:
            intact.append(each)
            changes.append(has_changed)
    if options.upgrade_from:
        return _upgrade(options, intact, changes, damaged)
    outcomes, changed = _start(options, intact, changes)
    return _report(options, outcomes | damaged, changed=changed)


def _upgrade(
    options: argparse.Namespace, installations: list[Installation], changes: list[bool], damaged: _Outcomes
) -> int:
    """Switch the services to this release. A problem that the old one has too is reported, but is no failure."""
    only = [f"--only={name}" for name in options.only or ()]

    def try_new() -> upgrade.Outcomes:
        tried = {service.name: outcome for service, outcome in damaged.items()}
        for each in installations:
            tried[each.service.name] = trial.in_sandbox(each.service, each.table)
        return tried

    def start_new() -> upgrade.Outcomes:
        outcomes, _ = _start(options, installations, changes)
        return {service.name: outcome for service, outcome in (outcomes | damaged).items()}

    def start_old(is_patient: bool) -> upgrade.Outcomes:
        waiting = [f"--timeout={options.timeout}", f"--soak={options.soak}"] if is_patient else ["--timeout=0"]
        return upgrade.run_join(options.upgrade_from.absolute(), [*only, *waiting])

    outcomes = upgrade.upgrade(try_new, start_new, start_old)
    systemd.enable_boot(replace=True)
    _report(options, {each.service: outcomes[each.service.name] for each in installations} | damaged)
    return 0


def _take_invitation(options: argparse.Namespace) -> Invitation | None:
    # An invitation is a secret, and a service passes its environment on to hooks and trainers.
    from_environment = os.environ.pop(VARIABLE, "")
    given = options.invitation or from_environment
    if given == str(first_boot.INVITATION) and options.dir is None and _service(options, "device").record():
        # The first boot's unit repeats its command until the device is connected. It has already enrolled.
        first_boot.erase_invitation()
        options.tpm, options.only = False, ["device"]
        return None
    return _read_invitation(given)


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
    if options.dir is None:
        return systemd.local_service(name)
    return LocalService(name, options.dir.absolute() / name)


def _records(services: Iterable[LocalService]) -> dict[LocalService, JoinRecord]:
    records = {}
    for service in services:
        record = service.record()
        if record is not None:
            records[service] = record
    return records


def _joined(options: argparse.Namespace) -> dict[LocalService, JoinRecord]:
    """Return the records of this machine's servers and its device."""
    return _records(_service(options, name) for name in SERVERS_AND_DEVICE)


def _services(options: argparse.Namespace, invitation: Invitation | None) -> list[LocalService]:
    """Return the services of the invitation, or else those that have joined."""
    if invitation is None:
        names = [each.name for each in _joined(options)]
    elif invitation.services:
        names = [each.service for each in invitation.services]
    else:
        names = ["device"]
    if not names:
        if options.dir is None:
            layout.reject_prepared_image()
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
    if options.upgrade_from and (invitation or options.dir or options.set or options.settings or options.data):
        raise ConfigError(
            "--upgrade-from changes only the release, so it takes no invitation, --dir, --set, --settings or --data"
        )
    if options.upgrade_from and not os.path.isfile(options.upgrade_from):
        raise ConfigError(f"--upgrade-from: {options.upgrade_from} is not a file. Pass the old release's bin/fleetfed")
    if not 0 <= options.soak <= _LONGEST_SOAK or (options.soak and options.dir):
        raise ConfigError(f"--soak takes 0 to {_LONGEST_SOAK} seconds, and cannot be combined with --dir")
    if options.run and (options.dir is None or services[0].name == "operator"):
        raise ConfigError("--run needs --dir DIRECTORY, and the invitation of a server or a device")
    for each in services:
        if options.run and other_owner(each.directory):
            raise ConfigError(
                f"--run would let root run the settings in {each.directory}, which another account controls. Run the "
                "command as that account"
            )
    if options.first_boot and (options.dir or options.hardware or options.request or options.response):
        raise ConfigError("--first-boot cannot be combined with --dir, --hardware, --request or --response")
    if (options.first_boot or (options.request and not options.replace)) and services[0].record():
        raise ConfigError(f"this machine already has an identity. Stop the device, and delete {services[0].places}")


def _check_host(options: argparse.Namespace, services: list[LocalService]) -> None:
    def is_shared(names: set[str]) -> bool:
        return "coordinator" in names and not names.isdisjoint({"enroller", "gateway"})

    before = {each.name for each in _joined(options)}
    if is_shared(before | {each.name for each in services}) and not is_shared(before):
        if not options.one_host:
            raise ConfigError(f"{_SHARED_HOST}. Use another host, or accept that with --one-host")
        console.print_lines(f"warning: {_SHARED_HOST}.", file=sys.stderr)


def _plan(
    options: argparse.Namespace, invitation: Invitation | None, services: list[LocalService]
) -> list[Installation]:
    declared = config.read(options.settings) if options.settings else {}
    changes = parse_changes(options.set)
    if options.data:
        data = changes.setdefault("device", {}).setdefault("data", {})
        if not isinstance(data, dict):
            raise ConfigError("--set device.data: expected a table of settings")
        data["path"] = str(options.data.absolute())
    names = [each.name for each in services]
    unknown = [name for name, table in declared.items() if name not in KINDS or not isinstance(table, dict)]
    unknown += sorted(changes.keys() - set(names))
    if unknown:
        raise ConfigError(f"there are settings for {unknown[0]!r}, but the services here are: {', '.join(names)}")

    # An operator's files are in a user's home, and have nothing to do with the machine's services.
    joined = _records(services) if names == ["operator"] else _joined(options)
    installations = []
    for each in services:
        own_declared, own_changes = declared.get(each.name), changes.get(each.name, {})
        installations.append(
            Installation(each, invitation, options, joined=joined, declared=own_declared, changes=own_changes)
        )
    return installations


def _require_mosquitto(*, install: bool) -> None:
    from fleetfed.broker.mosquitto import find_mosquitto, probe

    if install and find_mosquitto() is None:
        console.print_lines("Installing Mosquitto.", file=sys.stderr)
        systemd.install_mosquitto()
    probe()


def _try_operator(path: Path, seconds: float) -> str:
    """Return why the coordinator does not answer; empty if it does."""
    from fleetfed.cli.control import ask
    from fleetfed.shared.control import commands

    try:
        ask(path, commands.GetStatus(), timeout=seconds)
    except (NoAnswerError, RejectedError) as error:
        return str(error)
    return ""


def _report(options: argparse.Namespace, outcomes: _Outcomes, note: str = "", *, changed: bool = True) -> int:
    rows, lines, warnings = [], [note] if note else [], []
    for service, outcome in outcomes.items():
        record = service.record()
        name = record.id if record else ""
        title = name if name == service.name else f"{service.name} {name}"
        lines.append(f"{title}: {_describe(service, outcome)}")
        warning = outcome.problem_of(Check.DATA) or outcome.note
        if warning:
            warnings.append(f"warning: {title}: {warning}")
        row = {"service": service.name, "id": name, "directory": str(service.directory)}
        if record and record.name:
            row["name"] = record.name
        problem = outcome.failure or outcome.problem_of(Check.HEALTH)
        rows.append(row | {"problem": problem, "warning": warning, "checks": outcome.checks})
    if options.json:
        print(console.to_json({"changed": changed, "services": rows}))
    else:
        console.print_lines(*lines)
        console.print_lines(*warnings, file=sys.stderr)
    return int(any(outcome.failure for outcome in outcomes.values()))


def _describe(service: LocalService, outcome: Outcome) -> str:
    if problem := outcome.problem_of(Check.PROCESS, Check.CONNECTION):
        return problem
    if outcome.failure:
        return f"cannot train: {outcome.failure}"
    if problem := outcome.problem_of(Check.HEALTH):
        return f"connected, but {problem}" if Check.CONNECTION in outcome.checks else problem
    if Check.CONNECTION in outcome.checks:
        return "connected"
    if Check.HEALTH not in outcome.checks:
        if service.control is not None:
            return "installed"
        return f"installed in {service.directory}. Add --run to start it. If it is running, restart it to apply changes"
    if service.name != "device":
        return "connected"
    return "connected, but not ready to train" if outcome.note else "connected and ready to train"
