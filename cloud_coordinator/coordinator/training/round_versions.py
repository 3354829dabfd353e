"""Create the model version that a round's sum leads to. That is slow, so it is done in a worker thread."""

from __future__ import annotations

import logging
from dataclasses import dataclass, replace
from typing import Final

from fleetfed.cloud_coordinator.coordinator.settings.aggregation import AggregationConfig
from fleetfed.cloud_coordinator.coordinator.storage.tables import Origin, VersionRecord
from fleetfed.cloud_coordinator.coordinator.training.evaluate import validate
from fleetfed.cloud_coordinator.coordinator.training.optimizer_choice import choose_optimizer
from fleetfed.cloud_coordinator.coordinator.training.server_state import ServerState
from fleetfed.cloud_coordinator.coordinator.training.step import (
    ExactSums,
    StepBase,
    StepSettings,
    SumReader,
    take_step,
)
from fleetfed.cloud_coordinator.coordinator.training.versions import (
    FILE_COMPRESSION_LEVEL,
    PATCH_COMPRESSION_LEVEL,
    Versions,
)
from fleetfed.shared.aggregate.accumulator import PartialSum
from fleetfed.shared.aggregate.meta import MetaSum
from fleetfed.shared.aggregate.robust import RobustMean
from fleetfed.shared.control.limits import Limit
from fleetfed.shared.errors import (
    ConfigError,
)
from fleetfed.shared.model.scoring.measurement import Measurement
from fleetfed.shared.training.rehearsal import measure_agreement
from fleetfed.shared.wire.blobs import make_publishable
from fleetfed.shared.wire.messages import Plan, Robust

_log = logging.getLogger(__name__)

_EXACT_SUMS: Final = ExactSums()


@dataclass(frozen=True, slots=True, kw_only=True)
class RoundVersion:
    """The version that a round made.

    Attributes:
        record: The record of the version, without the fields about the round.
        meta: The devices' summed reports.
        validation: The version's metrics on the validation set, or None.
        limits: As in `Step`.
        step_factor: The cooldown's factor, by which the step was scaled.
        optimizer: The name of the server optimizer that made the step.
    """

    record: VersionRecord
    meta: MetaSum
    optimizer: str = ""
    validation: Measurement | None = None
    limits: tuple[Limit, ...] = ()
    step_factor: float = 1.0


def of_round(
    versions: Versions,
    total: PartialSum,
    *,
    plan: Plan,
    robust: RobustMean | None = None,
    sums: SumReader = _EXACT_SUMS,
    step_factor: float = 1.0,
    aggregation: AggregationConfig | None = None,
    restarts: bool = False,
) -> RoundVersion:
    """Compute a round's step from the latest version, evaluate it, and store its objects.

    Args:
        versions: The latest versions.
        total: The sum over all contributors.
        plan: The plan of the round.
        robust: The robust aggregation rule over the gateways' sums, or None for the weighted mean.
        sums: Reads the total, and adds the noise in a DP round.
        step_factor: The cooldown's factor.
        aggregation: The round's settings, as for `choose_optimizer`.
        restarts: Whether to drop the server's state, unless it is a custom optimizer's.

    Raises:
        StepError: The sum cannot produce a version.
        StorageError: An object is missing or corrupt, or cannot be written.
    """
    base = versions.recent[0]
    blobs = versions.blobs
    assert base.file is not None
    file = blobs.get(base.file)
    card = versions.card(base)
    number = base.version + 1
    kept = None if restarts and not versions.config.optimizer.factory else base.state
    server_state = ServerState() if kept is None else ServerState.decode(blobs.get(kept))
    optimizer = choose_optimizer(
        versions.config.optimizer,
        card,
        is_private=plan.privacy is not None,
        is_robust=plan.robust is not Robust.NONE,
        aggregation=aggregation,
    )
    settings = StepSettings(
        config=versions.config,
        optimizer=optimizer.name,
        max_step=versions.policy().largest_step,
        step_factor=step_factor,
    )
    step = take_step(
        total,
        plan=plan,
        base=StepBase(file=file, card=card, state=server_state, clips=base.clips),
        settings=settings,
        robust=robust,
        sums=sums,
    )
    validation = None
    if versions.evaluator is not None:
        try:
            validation = replace(validate(versions.evaluator, step.patched.file, card), version=number)
        except ConfigError as error:
            # A problem with the validation set must not discard the fleet's training.
            _log.error("version %d was not evaluated: %s", number, error)
    metrics = {} if validation is None else dict(validation.values)
    try:
        metrics |= measure_agreement(step.patched.file, card)
    except (ConfigError, ValueError, RuntimeError) as error:
        _log.error("the agreement of version %d with the original was not measured: %s", number, error)
    metrics["step"] = step.moved
    if step.meta.training_loss is not None:
        metrics["training_loss"] = step.meta.training_loss
    patch = make_publishable(step.patched.patch, level=PATCH_COMPRESSION_LEVEL, chunk=versions.chunk_bytes)
    full = (
        make_publishable(step.patched.file, level=FILE_COMPRESSION_LEVEL, chunk=versions.chunk_bytes)
        if versions.full_file_is_due(patch.ref)
        else None
    )
    full_data = () if full is None else (full.data,)
    stored, state, *_ = blobs.put(step.patched.file, step.state.encode(), patch.data, *full_data)
    record = VersionRecord(
        version=number,
        parent=base.version,
        origin=Origin.ROUND,
        last_full_step=(base.last_full_step or base.version) if step_factor < 1 else 0,
        name=base.name,
        sha256=step.patched.target_sha256,
        size=base.size,
        file=stored,
        card=base.card,
        card_ref=base.card_ref,
        full_ref=None if full is None else full.ref,
        patch_ref=patch.ref,
        contributors=step.meta.count,
        weight=step.meta.weight,
        metrics=metrics,
        created=0,
        state=state,
        clips=step.clips,
    )
    return RoundVersion(
        record=record,
        meta=step.meta,
        optimizer=optimizer.name,
        validation=validation,
        limits=step.limits,
        step_factor=step_factor,
    )
