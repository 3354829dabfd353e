"""Start and check services under systemd: after an invitation, a change of settings or an upgrade."""

from __future__ import annotations

import argparse

from fleetfed.cli.join import systemd, trial, upgrade
from fleetfed.cli.join.install import Installation
from fleetfed.cli.join.outcome import Check, Outcome
from fleetfed.cli.join.report import ServiceOutcomes, report
from fleetfed.cli.join.unit import render_unit
from fleetfed.shared.errors import FleetFedError
from fleetfed.shared.system import layout


def prepare_host(options: argparse.Namespace, installations: list[Installation], *, is_invited: bool) -> None:
    """Run the setup steps that can fail on this machine first, so that a failure does not use up the invitation."""
    for installation in installations:
        render_unit(installation.service, installation.table)
    if is_invited:
        systemd.require_writable()
        if not options.first_boot:
            systemd.require_persistent()
    systemd.prepare([installation.service for installation in installations])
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
    for installation, has_changed in zip(installations, changes, strict=True):
        is_relinked = systemd.hand_over(installation.service)
        if systemd.is_masked(installation.service):
            outcomes[installation.service] = Outcome(note="its unit is masked, so it was not started")
            continue
        changed |= systemd.start(installation.service, installation.table, restart=has_changed or is_relinked)
        outcomes[installation.service] = systemd.wait(installation.service, timeout)
        if outcomes[installation.service].failure:
            # A service depends on the earlier ones, so waiting is futile after one has failed.
            timeout = 0
    if options.soak:
        running = [service for service, outcome in outcomes.items() if outcome.checks.get(Check.PROCESS) == ""]
        outcomes |= systemd.soak(running, options.soak)
    for installation in installations:
        if installation.service.name == "device":
            started = outcomes[installation.service]
            trial_outcome = trial.in_sandbox(installation.service, installation.table)
            outcomes[installation.service] = Outcome(
                started.checks | trial_outcome.checks, started.note or trial_outcome.note
            )
    return outcomes, changed


def rejoin(options: argparse.Namespace, installations: list[Installation]) -> int:
    """Apply settings or this release to the services that have joined. A corrupt service does not block the others."""
    intact = []
    changes = []
    broken: ServiceOutcomes = {}
    for installation in installations:
        try:
            has_changed = installation.apply()
            has_changed |= systemd.hand_over(installation.service)
        except (FleetFedError, OSError) as error:
            broken[installation.service] = Outcome({Check.PROCESS: str(error)})
        else:
            intact.append(installation)
            changes.append(has_changed)
    if options.upgrade_from:
        return _upgrade(options, intact, changes, broken)
    outcomes, changed = start(options, intact, changes)
    for installation in intact:
        # An upgrade checks the old release with a plain `join`, and then still needs the settings that it tries.
        if installation.has_changes:
            installation.service.delete_staged()
    return report(options, outcomes | broken, changed=changed)


def _upgrade(
    options: argparse.Namespace, installations: list[Installation], changes: list[bool], broken: ServiceOutcomes
) -> int:
    """Switch the services to this release. A problem that the old release also has is only reported.

    The old release is checked with its own settings, and this one with those of ``--set``.
    """
    only = [f"--only={name}" for name in options.only or ()]

    def try_new() -> upgrade.Outcomes:
        trial_outcomes = {service.name: outcome for service, outcome in broken.items()}
        for installation in installations:
            trial_outcomes[installation.service.name] = trial.in_sandbox(installation.service, installation.table)
        return trial_outcomes

    def start_new() -> upgrade.Outcomes:
        outcomes, _ = start(options, installations, changes)
        return {service.name: outcome for service, outcome in (outcomes | broken).items()}

    def start_old(should_wait: bool) -> upgrade.Outcomes:
        if should_wait:
            waiting = [f"--timeout={options.timeout}", f"--soak={options.soak}"]
        else:
            waiting = ["--timeout=0"]
        return upgrade.run_join(options.upgrade_from.absolute(), [*only, *waiting])

    try:
        outcomes = upgrade.upgrade(try_new, start_new, start_old)
    except BaseException:
        for installation in installations:
            if installation.service.is_staged:
                installation.service.delete_staged()
        raise
    systemd.enable_boot(replace=True)
    # A package's script saves the settings once its release is the one that boots.
    for installation in () if layout.is_packaged() else installations:
        if installation.service.is_staged:
            installation.keep_settings()
            if not systemd.is_masked(installation.service):
                systemd.start(installation.service, installation.table)
                tried = outcomes[installation.service.name]
                restarted = systemd.wait(installation.service, options.timeout)
                outcomes[installation.service.name] = Outcome(tried.checks | restarted.checks, tried.note)
            installation.service.delete_staged()
    intact = {installation.service: outcomes[installation.service.name] for installation in installations}
    report(options, intact | broken)
    return 0
