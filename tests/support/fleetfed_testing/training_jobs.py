"""Trainings of a device without data: a plan for the digits model, and a trainer that returns what it is given."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import numpy as np

from fleetfed.device.modes.plan import SignedPlan
from fleetfed.device.purposes.jobs import EvaluationJob
from fleetfed.device.training.trainer import Trained, TrainingTask
from fleetfed.device.update import TrainingJob
from fleetfed.models import zoo
from fleetfed.shared.wire.envelope import Digest
from fleetfed.shared.wire.messages import EvaluatePurpose, Plan, Quantization, Training
from fleetfed_testing.plans import flat_plan

CARD = zoo.load("digits", seed=1).card


def plan(**changes: Any) -> Plan:
    whole = {
        "round": 1,
        "model_version": 1,
        "model_sha256": bytes(32),
        "dimension": CARD.parameters,
        "quantization": Quantization(bits=4, lane_bits=16, clips=(0.05,) * len(CARD.tensors), weight_cap=50),
        "training": Training(learning_rate=0.05),
        "opened": 0,
        "deadline": 1,
        "expires": 1,
        "nonce": bytes(16),
    }
    return flat_plan(**{**whole, **changes})


class Fixed:
    """Returns what it was given, or raises it."""

    def __init__(self, result: Any) -> None:
        self.result = result

    def prepare(self, card: Any) -> str:
        return ""

    def train(self, task: TrainingTask) -> Trained:
        if isinstance(self.result, Exception):
            raise self.result
        trained: Trained = self.result
        return trained


def trained(value: float = 0.01, examples: int = 100) -> Trained:
    delta = np.full(CARD.parameters, value, dtype=np.float32)
    return Trained(delta=delta, examples=examples, seen=2 * examples, steps=3, training_loss=1.5)


def signed(asked: Plan) -> SignedPlan:
    return SignedPlan(asked, Digest(bytes([asked.round]) * 32))


def job(**changes: Any) -> TrainingJob:
    return TrainingJob(plan=signed(plan(**changes)), card=CARD, model=Path("unused"), seed=[1])


def evaluation(**changes: Any) -> EvaluationJob:
    purpose = EvaluatePurpose(model_version=1, model_sha256=bytes(32))
    return EvaluationJob(plan=signed(plan(purpose=purpose, **changes)), card=CARD, model=Path("unused"), seed=[1])
