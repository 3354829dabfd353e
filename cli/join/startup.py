"""Start and check services under systemd: after an invitation, a change of settings or an upgrade."""

from __future__ import annotations

import argparse

from fleetfed.cli.join import systemd, trial, upgrade
from fleetfed.cli.join.install import Installation
from fleetfed.cli.join.outcome import Check, Outcome
from fleetfed.cli.join.report import ServiceOutcomes, report
from fleetfed.cli.join.unit import render_unit
from fleetfed.shared.errors import FleetFedError


def prepare_host(options: argparse.Namespace, installations: list[Installation], *, is_invited: bool) -> None:
    """Do everything that this machine may be unable to do, before an invitation is used up."""
    for each in installations:
        render_unit(each.service, each.table)
    if is_invited:
        systemd.require_writable()
        if not options.first_boot:
            systemd.require_persistent()
    systemd.prepare([each.service for each in installations])
    systemd.warn_unless_memory_is_limited()
    # During an upgrade, a boot must still start the old release.
    systemd.enable_boot(replace=not options.upgrade_from)


def start(
    options: argparse.Namespace, installations: list[Installation], changes: list[bool]
) -> tuple[ServiceOutcomes, bool]:
    """Start the services under systemd, and check them. Also return whether anything changed."""
    outcomes: ServiceOutcomes = {}
    timeout = options.timeout
    changed = False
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
            started = outcomes[each.service]
            tried = trial.in_sandbox(each.service, each.table)
            outcomes[each.service] = Outcome(started.checks | tried.checks, started.note or tried.note)
    return outcomes, changed


def rejoin(options: argparse.Namespace, installations: list[Installation]) -> int:
    """Apply settings or this release to the services that have joined. A damaged one holds up no other."""
    intact = []
    changes = []
    damaged: ServiceOutcomes = {}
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
    outcomes, changed = start(options, intact, changes)
    return report(options, outcomes | damaged, changed=changed)


def _upgrade(
    options: argparse.Namespace, installations: list[Installation], changes: list[bool], damaged: ServiceOutcomes
) -> int:
    """Switch the services to this release. A problem that the old one has too is reported, but is no failure."""
    only = [f"--only={name}" for name in options.only or ()]

    def try_new() -> upgrade.Outcomes:
        tried = {service.name: outcome for service, outcome in damaged.items()}
        for each in installations:
            tried[each.service.name] = trial.in_sandbox(each.service, each.table)
        return tried

    def start_new() -> upgrade.Outcomes:
        outcomes, _ = start(options, installations, changes)
        return {service.name: outcome for service, outcome in (outcomes | damaged).items()}

    def start_old(is_patient: bool) -> upgrade.Outcomes:
        if is_patient:
            waiting = [f"--timeout={options.timeout}", f"--soak={options.soak}"]
        else:
            waiting = ["--timeout=0"]
        return upgrade.run_join(options.upgrade_from.absolute(), [*only, *waiting])

    outcomes = upgrade.upgrade(try_new, start_new, start_old)
    systemd.enable_boot(replace=True)
    intact = {each.service: outcomes[each.service.name] for each in installations}
    report(options, intact | damaged)
    return 0
