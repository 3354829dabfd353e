"""Build the command handler from the parts of a coordinator."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial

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
from fleetfed.cloud_coordinator.coordinator.control.tasks import TaskCommands
from fleetfed.cloud_coordinator.coordinator.control.uploads import Uploads
from fleetfed.cloud_coordinator.coordinator.service import Coordinator
from fleetfed.shared.control.replies import TaskList, TaskRow
from fleetfed.shared.wire.tasks import DEFAULT


def command_handler(coordinator: Coordinator, restart: Callable[[], None] = lambda: None) -> CommandHandler:
    """Return the handler of a coordinator's commands. It calls ``restart`` after a task was added or removed."""
    return CommandHandler(
        dispatcher=_dispatcher(coordinator, restart),
        fleet=coordinator.fleet,
        store=coordinator.store,
        verifier=coordinator.verifier,
        profile=coordinator.config.broker.profile,
        clock=coordinator.clock,
        outbox=coordinator.outbox,
        status=coordinator.default.status,
        signer=coordinator.signer,
        task=coordinator.task,
        on_change=coordinator.update_tasks,
    )


def _dispatcher(coordinator: Coordinator, restart: Callable[[], None]) -> Dispatcher:
    default = coordinator.default
    config, store, clock = coordinator.config, coordinator.store, coordinator.clock
    machine, fleet, versions = coordinator.machine, coordinator.fleet, coordinator.versions
    uploads = partial(Uploads, default.config.state)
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
        uploads=uploads,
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
            coordinator.registry.ownership.warning,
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
            tasks=coordinator.tasks,
        ),
        keys=KeyCommands(
            largest_retained=config.broker.largest_retained,
            verifier=default.verifier,
            trust=default.trust,
            clock=clock,
            membership=default.membership,
            registry=default.registry,
        ),
        tasks=TaskCommands(
            store=default.store,
            config=default.config,
            rows=lambda: TaskList(tasks=tuple(map(_task_row, coordinator.tasks))),
            restart=restart,
            uploads=uploads,
            policy=lambda: default.verifier.policy,
        ),
    )


def _task_row(coordinator: Coordinator) -> TaskRow:
    return TaskRow(
        name=coordinator.task or DEFAULT,
        state=coordinator.machine.state.value,
        round=coordinator.machine.last_round,
        version=coordinator.versions.latest_number,
        released=coordinator.registry.released_version,
        devices=coordinator.machine.fleet.devices,
    )
