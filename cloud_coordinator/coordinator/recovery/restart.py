"""Restore the state machine, and the open round, from the database."""

from __future__ import annotations

from fleetfed.cloud_coordinator.coordinator.machine.events import DesiredState, RunRequest
from fleetfed.cloud_coordinator.coordinator.machine.state_machine import CoordinatorMachine
from fleetfed.cloud_coordinator.coordinator.round.active import ActiveRound
from fleetfed.cloud_coordinator.coordinator.settings.rounds import RoundConfig
from fleetfed.cloud_coordinator.coordinator.storage.history import HISTORY
from fleetfed.cloud_coordinator.coordinator.storage.store import RUN, CoordinatorStore
from fleetfed.cloud_coordinator.coordinator.storage.tables import VersionRecord
from fleetfed.shared.wire.metric import Score


def restore_machine(
    store: CoordinatorStore, active: ActiveRound, *, latest: VersionRecord | None, defaults: RoundConfig
) -> CoordinatorMachine:
    """Return the state machine as the last transaction left it.

    Args:
        store: The database.
        active: Receives the open round, if there is one.
        latest: The latest model version.
        defaults: The configuration of rounds until an operator chooses one.

    Raises:
        StorageError: The stored state is corrupt.
    """
    run = store.decoded_document(RUN, RunRequest, what="run request") or RunRequest(config=defaults)
    if run.desired_state is DesiredState.NOTHING and not run.measurement:
        # Only a measurement has stored these settings; no operator has chosen them.
        run = RunRequest(config=defaults)
    rounds = store.rounds(limit=HISTORY)
    last = rounds[0] if rounds else None
    store.drop_seals(but=0 if last is None or last.outcome else last.number)
    round_ = None
    if last is not None and not last.outcome:
        asked = None if last.trains else run.measurement
        round_ = active.restore(last, asked.apply(run.config) if asked else run.config)
    made = next((each for each in rounds if each.number >= run.first_round and each.version), None)
    trained = (each for each in rounds if each.trains)
    return CoordinatorMachine(
        run=run,
        has_model=latest is not None,
        last_round=0 if last is None else last.number,
        made=store.made_since(run.first_round),
        # The score is that of the latest version, unless an operator has replaced it since.
        score=Score.of(made.report) if made and latest and made.version == latest.version else None,
        round_=round_,
        closed=next((each.closed for each in trained if each.number >= run.first_round), 0),
    )
