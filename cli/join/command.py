"""The steps of `fleetfed join`: read the invitation, check everything, install, start, and report."""

from __future__ import annotations

import argparse
import os
import signal
import sys
from collections.abc import Iterable, Sequence
from pathlib import Path

from fleetfed.cli import exits
from fleetfed.cli.join import boot, first_boot, foreground, low_ports, masks, startup, systemd, trial
from fleetfed.cli.join.access import require_access
from fleetfed.cli.join.install import Installation, check_date
from fleetfed.cli.join.option_checks import check_host, check_options
from fleetfed.cli.join.outcome import Check, Outcome
from fleetfed.cli.join.owner import as_owner
from fleetfed.cli.join.parser import INVITATION_VARIABLE, make_parser
from fleetfed.cli.join.prepare import prepare, require_mosquitto
from fleetfed.cli.join.report import report
from fleetfed.cli.join.services import SERVERS_AND_DEVICE, SERVICE_KINDS, JoinRecord, LocalService
from fleetfed.cli.join.settings import parse_changes, read_declared
from fleetfed.shared.control.errors import NoAnswerError, RejectedError
from fleetfed.shared.control.operator_file import user_operator_file
from fleetfed.shared.errors import ConfigError, FleetFedError, RemoteProtocolError
from fleetfed.shared.system import console, layout
from fleetfed.shared.trust.invitation import INVITATION_PREFIX, Invitation, parse_invitation


@console.exit_quietly
def main(arguments: Sequence[str]) -> int:
    """Run the command; return its exit code."""
    options = make_parser().parse_args(arguments)
    try:
        if options.start or options.boot:
            if len(arguments) > 1:
                raise ConfigError("--start and --boot take no other argument")
            return boot.start_services(is_boot=options.boot)
        if options.dir is not None:
            require_access(options.dir, write=False)
        if options.prepare:
            return _prepare(options)
        if options.check or options.alive:
            return _check(options)
        return _join(options)
    except BrokenPipeError:
        raise
    except RemoteProtocolError as error:
        return exits.report(ConfigError(str(error)), as_json=options.json)
    except (FleetFedError, OSError) as error:
        return exits.report(error, as_json=options.json)


def _check(options: argparse.Namespace) -> int:
    if options.upgrade_from or options.soak:
        raise ConfigError("--check and --alive cannot be combined with --upgrade-from or --soak")
    if options.check and options.alive:
        raise ConfigError("--check cannot be combined with --alive. It already includes that test")
    if options.dir is None and os.geteuid() and os.path.isdir(layout.CONFIG_DIRECTORY):
        raise ConfigError("only root can read the records of this machine's services. Use sudo")
    outcomes = {}
    for service in _services(options, None):
        if options.alive:
            outcomes[service] = Outcome({Check.PROCESS: service.liveness_problem()})
            continue
        problem = service.problem()
        note = "" if problem else service.not_ready_reason()
        checks: dict[str, str] = {Check.HEALTH: problem}
        if service.name == "device":
            checks[Check.SENSOR_BROKER] = service.sensor_broker_problem()
            checks[Check.NOTICE] = service.notice()
        if service.name == "broker" and not problem:
            checks[Check.HUB] = service.hub_problem()
        checks[Check.PERSISTENCE] = service.persistence_problem()
        outcomes[service] = Outcome(checks, note=note)
    report(options, outcomes, changed=False)
    return int(any(outcome.problem_of(Check.PROCESS, Check.HEALTH) for outcome in outcomes.values()))


def _prepare(options: argparse.Namespace) -> int:
    has_other_job = options.invitation or options.check or options.alive or options.run
    if has_other_job or not options.only or "operator" in options.only:
        raise ConfigError("--prepare needs --only with a server or the device, and no invitation or other action")
    prepare(options, [_service(options, name) for name in options.only], joined=_join_records(options))
    return report(options, {}, "The settings are valid, and this machine can join.", changed=False)


def _join(options: argparse.Namespace) -> int:
    invitation = _take_invitation(options)
    services = _services(options, invitation)
    check_options(options, invitation, services)
    if options.dir is not None:
        for service in services:
            require_access(service.directory, write=True)
    is_operator = services[0].name == "operator"
    uses_systemd = options.dir is None and not is_operator
    if uses_systemd:
        systemd.require_root(booted=not options.first_boot)
    if not is_operator:
        check_host(options, services, joined=_join_records(options))
    installations = _plan_installations(options, invitation, services)
    if uses_systemd or (options.run and os.geteuid()):
        _check_enrollment_port(installations)
    if uses_systemd:
        startup.prepare_host(options, installations, is_invited=invitation is not None)
    if invitation is not None and options.first_boot:
        check_date(invitation)
        first_boot.prepare(invitation, installations[0].table, tpm=options.tpm)
        return report(options, {}, "Each copy of this system joins at its next boot. Shut down, and copy the disk.")
    has_broker = any(service.name == "broker" for service in services)
    if has_broker and (uses_systemd or options.run):
        require_mosquitto(install=uses_systemd)

    if uses_systemd and invitation is None:
        code = startup.rejoin(options, installations)
        masks.warn(_join_records(options))
        return code
    changes = [installation.apply() for installation in installations]
    if options.request:
        return report(options, {}, "Run `fleetfed enroller sign` on the hub, then join again with --response FILE.")
    if options.run:
        # Run a trial only after a change. A container joins at every start, and a trial keeps the device offline.
        changed_installations = [
            installation for installation, change in zip(installations, changes, strict=True) if change
        ]
        masks.warn(_join_records(options))
        return _try_and_run(changed_installations, services)
    if uses_systemd:
        if services[0].name == "device":
            first_boot.erase_invitation()
        outcomes, changed = startup.start(options, installations, changes)
        masks.warn(_join_records(options))
        return report(options, outcomes, changed=changed)
    outcomes = {installation.service: _try_unstarted(installation) for installation in installations}
    if is_operator:
        outcomes[services[0]] = _check_operator(services[0], options.timeout)
    masks.warn(services if is_operator else _join_records(options))
    return report(options, outcomes, changed=any(changes))


def _try_and_run(changed: list[Installation], services: Sequence[LocalService]) -> int:
    """Run the services in the foreground. A device starts even after a failed trial, to report to the operator."""
    # As PID 1 in a container, this process would ignore SIGTERM unless it installs a handler.
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    try:
        outcomes = [_try_unstarted(installation) for installation in changed]
    except KeyboardInterrupt:
        return 0
    for outcome in outcomes:
        if outcome.failure:
            console.print_lines(f"warning: the device {outcome.failed_job}", file=sys.stderr)
        elif outcome.warning:
            console.print_lines(f"warning: device: {outcome.warning}", file=sys.stderr)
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


def _take_invitation(options: argparse.Namespace) -> Invitation | None:
    # Remove the secret invitation from the environment, which services pass on to hooks and trainers.
    from_environment = os.environ.pop(INVITATION_VARIABLE, "")
    source = options.invitation or from_environment
    if source == str(first_boot.INVITATION_FILE) and options.dir is None and _service(options, "device").record():
        # The first-boot unit retries until the device connects. The device has already enrolled, so skip that step.
        first_boot.erase_invitation()
        options.tpm = False
        options.only = ["device"]
        return None
    return _read_invitation(source)


def _read_invitation(source: str) -> Invitation | None:
    if source == "-":
        return parse_invitation(sys.stdin.buffer.read().decode(errors="replace"))
    if os.path.exists(source) and not os.path.isdir(source):
        return parse_invitation(Path(source).read_text(errors="replace"))
    if not source:
        return None
    if INVITATION_PREFIX not in source:
        raise ConfigError(
            f"{source[:60]!r} is neither a file nor an invitation, which starts with {INVITATION_PREFIX!r}"
        )
    return parse_invitation(source)


def _service(options: argparse.Namespace, name: str) -> LocalService:
    if name not in SERVICE_KINDS:
        raise ConfigError(f"the invitation has the unknown service {name!r}. Install the operator's FleetFed version")
    if name == "operator":
        directory = options.dir or user_operator_file().parent
        return LocalService(name, directory.absolute())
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


def _join_records(options: argparse.Namespace) -> dict[LocalService, JoinRecord]:
    """Return the records of this machine's servers and its device."""
    return _records(_service(options, name) for name in SERVERS_AND_DEVICE)


def _services(options: argparse.Namespace, invitation: Invitation | None) -> list[LocalService]:
    """Return the invitation's services. Without an invitation, return the services that have joined."""
    if invitation is None:
        names = [service.name for service in _join_records(options)]
    elif invitation.services:
        names = [files.service for files in invitation.services]
    else:
        names = ["device"]
    if not names:
        if options.dir is None:
            layout.reject_prepared_image()
        raise ConfigError(
            f"this machine has not joined a fleet. Pass the output of `fleetfed invite`, or set {INVITATION_VARIABLE}"
        )
    if options.only:
        missing = set(options.only).difference(names)
        if missing:
            raise ConfigError(f"--only {min(missing)}: expected one of {', '.join(names)}")
        names = [name for name in names if name in options.only]
    return [_service(options, name) for name in names]


def _plan_installations(
    options: argparse.Namespace, invitation: Invitation | None, services: list[LocalService]
) -> list[Installation]:
    declared = read_declared(options.settings)
    changes = parse_changes(options.set, data=options.data)
    names = [service.name for service in services]
    unknown = sorted(changes.keys() - set(names))
    if unknown:
        raise ConfigError(f"there are settings for {unknown[0]!r}, but the services here are: {', '.join(names)}")

    # An operator's files are in a user's home, and have nothing to do with the machine's services.
    joined = _records(services) if names == ["operator"] else _join_records(options)
    installations = []
    for service in services:
        service_declared = declared.get(service.name)
        service_changes = changes.get(service.name, {})
        installations.append(
            Installation(
                service, invitation, options, joined=joined, declared=service_declared, changes=service_changes
            )
        )
    return installations


def _check_enrollment_port(installations: list[Installation]) -> None:
    for installation in installations:
        if installation.service.name == "enroller" and "port" in installation.table:
            remedy = "Choose a higher enroller.port, which `fleetfed invite hub --port` sets"
            low_ports.check_enrollment_port(installation.table["port"], remedy=remedy)


def _check_operator(operator: LocalService, seconds: float) -> Outcome:
    # The settings name the key, which can name a library. So root must not load another account's settings.
    problem = as_owner(operator.directory, lambda: _try_operator(operator.config_file, seconds), seconds=seconds + 60)
    return Outcome({Check.CONNECTION: str(problem)})


def _try_operator(path: Path, seconds: float) -> str:
    """Return why the coordinator does not answer; empty if it does."""
    from fleetfed.cli.options.control import ask
    from fleetfed.shared.control import commands

    try:
        ask(path, commands.GetStatus(), timeout=seconds)
    except (NoAnswerError, RejectedError) as error:
        return str(error)
    return ""
