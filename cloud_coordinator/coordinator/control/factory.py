"""Build the command handler from the parts of a coordinator."""

from __future__ import annotations

from fleetfed.cloud_coordinator.coordinator.control.costs import CostCommands
from fleetfed.cloud_coordinator.coordinator.control.dispatch import Dispatcher
from fleetfed.cloud_coordinator.coordinator.control.fleet import FleetCommands
from fleetfed.cloud_coordinator.coordinator.control.handler import CommandHandler
from fleetfed.cloud_coordinator.coordinator.control.keys import KeyCommands
from fleetfed.cloud_coordinator.coordinator.control.models import ModelCommands
from fleetfed.cloud_coordinator.coordinator.control.quarantine import QuarantineCommands
from fleetfed.cloud_coordinator.coordinator.control.releases import ReleaseCommands
from fleetfed.cloud_coordinator.coordinator.control.rounds import RoundCommands
from fleetfed.cloud_coordinator.coordinator.control.status import StatusReporter
from fleetfed.cloud_coordinator.coordinator.service import Coordinator


def command_handler(coordinator: Coordinator) -> CommandHandler:
    """Return the handler of a coordinator's commands."""
    return CommandHandler(
        dispatcher=_dispatcher(coordinator),
        fleet=coordinator.fleet,
        store=coordinator.store,
        verifier=coordinator.verifier,
        profile=coordinator.config.broker.profile,
        clock=coordinator.clock,
        outbox=coordinator.outbox,
        status=coordinator.status,
        signer=coordinator.signer,
    )


def _dispatcher(coordinator: Coordinator) -> Dispatcher:
    config, store, clock = coordinator.config, coordinator.store, coordinator.clock
    machine, fleet, versions = coordinator.machine, coordinator.fleet, coordinator.versions
    models = ModelCommands(
        config=config,
        machine=machine,
        store=store,
        blobs=coordinator.blobs,
        versions=versions,
        clock=clock,
        registry=coordinator.registry,
        guard=coordinator.guard,
        executor=coordinator.executor,
        lag=coordinator.lag,
    )
    releases = ReleaseCommands(
        config=config.release,
        store=store,
        versions=versions,
        fleet=fleet,
        history=coordinator.history,
        clock=clock,
        registry=coordinator.registry,
    )
    status = StatusReporter(
        machine=machine,
        fleet=fleet,
        planner=coordinator.planner,
        archive=coordinator.archive,
        trust=coordinator.trust,
        rejected=coordinator.rejected,
        clock=clock,
        publisher=coordinator.status,
        warnings=lambda: (
            *models.warnings(),
            coordinator.analytics.drift.warning,
            machine.evaluation_rejected,
            *releases.warnings(),
            *coordinator.unconfirmed.warnings(machine.last_round),
        ),
    )
    return Dispatcher(
        status=status,
        audit=coordinator.audit,
        rounds=RoundCommands(
            defaults=config.rounds,
            machine=machine,
            store=store,
            versions=versions,
            planner=coordinator.planner,
            status=status,
            clock=clock,
            executor=coordinator.executor,
        ),
        costs=CostCommands(prices=config.costs, store=store, versions=versions),
        models=models,
        releases=releases,
        fleet=FleetCommands(fleet=fleet, store=store, quarantine=coordinator.quarantine, clock=clock),
        quarantine=QuarantineCommands(
            machine=machine,
            fleet=fleet,
            store=store,
            quarantine=coordinator.quarantine,
            clock=clock,
            membership=coordinator.membership,
            status=coordinator.status,
        ),
        keys=KeyCommands(
            largest_retained=config.broker.largest_retained,
            verifier=coordinator.verifier,
            trust=coordinator.trust,
            clock=clock,
            membership=coordinator.membership,
            registry=coordinator.registry,
        ),
    )
