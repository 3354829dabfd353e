"""The jobs of rounds without training. Their updates have only meta words."""

from __future__ import annotations

import time
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from typing import Any, Final

import numpy as np

from fleetfed.device.modes.interface import QuantizedUpdate
from fleetfed.device.modes.plan import SignedPlan
from fleetfed.device.purposes.evaluate import Evaluate
from fleetfed.device.purposes.statistics import ComputeStatistics
from fleetfed.device.round.events import PreparedUpdate
from fleetfed.device.training.contribution import check_evaluation
from fleetfed.device.training.supervisor import AnyTrainer, run_on
from fleetfed.device.training.trainer import Signals, Work
from fleetfed.device.update import ModelJob, TrainingJob, check_plan
from fleetfed.shared.aggregate.meta import Contribution
from fleetfed.shared.round_scheme import derive_ring
from fleetfed.shared.system import memory

QUERY_WORK: Final[Mapping[str, Callable[[Any], Work[tuple[int, ...]]]]] = {"statistics": ComputeStatistics}
"""The work that answers a `DataQuery`, by the query's ``kind``. It runs in the training process."""


@dataclass(frozen=True, slots=True, kw_only=True)
class EvaluationJob(ModelJob):
    """The evaluation for one plan."""

    def work(self) -> Evaluate:
        """Return the trainer's part of the job."""
        return Evaluate(
            plan=self.plan.plan,
            card=self.card,
            model=self.model,
            rng=self.rng(0),
            until=time.monotonic() + self.seconds,
            latest=self.latest,
            release=self.release,
            judge=self.judge,
            counted=self.counted,
        )

    def make_update(self, trainer: AnyTrainer, cancelled: Callable[[], bool]) -> PreparedUpdate:
        """Return the update that carries the measurements. Raises like `update.make_update`."""
        plan = self.plan.plan
        check_plan(plan, self.card)
        contribution = run_on(trainer, self.work(), Signals(cancelled, self.finish.is_set))
        memory.trim(self.card.parameters)
        if self.plan.mode.needs_cohort(has_floor=False):
            check_evaluation(contribution, plan)
        return _pack(contribution, self.plan)


@dataclass(frozen=True, slots=True)
class QueryJob:
    """The answer to a plan whose purpose is a `DataQuery`."""

    plan: SignedPlan

    def work(self) -> Work[tuple[int, ...]]:
        """Return the trainer's part of the job."""
        query = self.plan.plan.purpose
        return QUERY_WORK[query.kind](query)

    def make_update(self, trainer: AnyTrainer, cancelled: Callable[[], bool]) -> PreparedUpdate:
        """Return the update that carries the answer. Raises like `update.make_update`."""
        return _pack(Contribution(answer=run_on(trainer, self.work(), Signals(cancelled))), self.plan)


RoundJob = TrainingJob | EvaluationJob | QueryJob


def _pack(contribution: Contribution, signed: SignedPlan) -> PreparedUpdate:
    ring = derive_ring(signed.plan)
    quantized = QuantizedUpdate(
        values=np.empty(0, np.int8),
        meta=ring.meta.encode(contribution),
        limit=0,
        weight=1,
        clipped=0.0,
    )
    return PreparedUpdate(
        body=signed.mode.secrecy.pack(quantized, ring),
        dimension=0,
        meta_words=ring.meta.words,
        weight=1,
        clipped=0.0,
        training=None,
    )
