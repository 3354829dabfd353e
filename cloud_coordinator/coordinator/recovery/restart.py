"""Restore the state machine, and the open round, from the database."""

from __future__ import annotations

from collections.abc import Callable

from fleetfed.cloud_coordinator.coordinator.machine.events import DesiredState, RunRequest
from fleetfed.cloud_coordinator.coordinator.machine.state_machine import CoordinatorMachine
from fleetfed.cloud_coordinator.coordinator.round.active import ActiveRound
from fleetfed.cloud_coordinator.coordinator.settings.rounds import RoundConfig
from fleetfed.cloud_coordinator.coordinator.storage.history import HISTORY_ROUNDS
from fleetfed.cloud_coordinator.coordinator.storage.store import RUN_DOCUMENT, CoordinatorStore
from fleetfed.cloud_coordinator.coordinator.storage.tables import RoundRecord, VersionRecord
from fleetfed.cloud_coordinator.coordinator.training.versions import Versions
from fleetfed.shared.clock import Milliseconds
from fleetfed.shared.trust.policy import Policy
from fleetfed.shared.wire.metric import Score


def restore_machine(
    store: CoordinatorStore,
    active: ActiveRound,
    *,
    versions: Versions,
    defaults: RoundConfig,
    policy: Callable[[], Policy],
) -> CoordinatorMachine:
    """Return the state machine as the last transaction left it.

    Args:
        store: The database.
        active: Receives the open round, if there is one.
        versions: The latest model versions.
        defaults: The configuration of rounds until an operator chooses one.
        policy: Returns the active policy.

    Raises:
        StorageError: The stored state is corrupt.
    """
    run = store.decoded_document(RUN_DOCUMENT, RunRequest, description="run request") or RunRequest(config=defaults)
    if run.desired_state is DesiredState.NOTHING and not run.measurement:
        # No operator chose the stored settings (a measurement stored them), so use the current defaults.
        run = RunRequest(config=defaults)
    rounds = store.rounds(limit=HISTORY_ROUNDS)
    last = rounds[0] if rounds else None
    round_ = None
    if last is None or last.outcome:
        store.drop_seals(except_round=0)
    else:
        store.drop_seals(except_round=last.number)
        config = run.config
        if not last.trains and run.measurement:
            config = run.measurement.apply(config)
        round_ = active.restore(last, config)
    of_this_run = [record for record in rounds if record.number >= run.first_round]
    return CoordinatorMachine(
        run=run,
        has_model=versions.latest is not None,
        last_round=0 if last is None else last.number,
        versions_made=store.count_versions_since(run.first_round),
        score=_latest_score(of_this_run, versions.latest),
        round_=round_,
        closed=_last_training_closed(of_this_run),
        policy=policy,
        has_nothing_to_train=lambda: versions.has_nothing_to_train,
    )


def _latest_score(newest_first: list[RoundRecord], latest: VersionRecord | None) -> Score | None:
    """Return the score of the last version that these rounds made, unless an operator has replaced it since."""
    with_version = [record for record in newest_first if record.version]
    if with_version and latest and with_version[0].version == latest.version:
        return Score.of(with_version[0].report)
    return None


def _last_training_closed(newest_first: list[RoundRecord]) -> Milliseconds:
    for record in newest_first:
        if record.trains:
            return record.closed
    return 0
