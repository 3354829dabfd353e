"""Drives the device's machine by hand; its invariants are checked after every event."""

from __future__ import annotations

from typing import Any

import numpy as np

from fleetfed.device.modes.plan import SignedPlan
from fleetfed.device.round import events
from fleetfed.device.round.events import PlanVerdict, PreparedUpdate
from fleetfed.device.round.state_machine import DeviceMachine, DeviceState
from fleetfed.device.storage.records import Answer, AnswerKind, DurableState, HeldModel
from fleetfed.device.training.trainer import Trained
from fleetfed.shared.errors import RejectReason
from fleetfed.shared.wire.blobs import Publishable, make_publishable
from fleetfed.shared.wire.envelope import Digest
from fleetfed.shared.wire.messages import Manifest, PatchRef, Plan, Quantization, Receipt
from fleetfed_testing.plans import flat_plan

CARD = make_publishable(b"card")
FILE = make_publishable(b"".join(i.to_bytes(2, "big") for i in range(500)), chunk=200)
NOTHING = DurableState()
NO_OBJECTION = PlanVerdict()
UPDATE = PreparedUpdate(
    body=b"body",
    dimension=10,
    meta_words=1,
    weight=1,
    clipped=0.0,
    training=Trained(delta=np.empty(0, np.float32), examples=1, seen=1, steps=1, training_loss=1.0),
)


def sha(version: int) -> bytes:
    return bytes([version]) * 32


def held(version: int) -> HeldModel:
    return HeldModel(version=version, sha256=sha(version), card=CARD.ref.digest)


def plan(round_: int = 1, version: int = 1, **changes: Any) -> Plan:
    whole = {
        "round": round_,
        "model_version": version,
        "model_sha256": sha(version),
        "dimension": 10,
        "quantization": Quantization(bits=4, lane_bits=16, clips=(1.0,), weight_cap=10),
        "opened": 1000,
        "deadline": 60_000,
        "expires": 90_000,
        "nonce": bytes(16),
    }
    return flat_plan(**{**whole, **changes})


def hash_of(round_: int) -> Digest:
    return Digest(b"p" + bytes([round_]) * 31)


def signed(round_: int = 1, version: int = 1, **changes: Any) -> SignedPlan:
    return SignedPlan(plan(round_, version, **changes), hash_of(round_))


def trained(round_: int = 1) -> events.TrainingDone:
    return events.TrainingDone(signed(round_), UPDATE)


def answer(round_: int = 1, kind: AnswerKind = AnswerKind.UPDATE, **changes: Any) -> Answer:
    whole = {
        "round": round_,
        "plan": hash_of(round_),
        "kind": kind,
        "message_id": bytes([round_]) * 16,
        "header": bytes([round_]) * 32,
        "expires": 90_000,
        "size": 100,
        "reason": "labels" if kind is AnswerKind.DECLINE else "",
    }
    return Answer(**{**whole, **changes})


def receipt(round_: int = 1, reason: RejectReason | None = None, **changes: Any) -> events.ReceiptArrived:
    return events.ReceiptArrived(
        Receipt(**{"message_id": bytes([round_]) * 16, "header": bytes([round_]) * 32, "reason": reason, **changes})
    )


class Driver:
    """Feeds a machine and checks it after each event."""

    def __init__(self, durable: DurableState = NOTHING, labels: dict[str, str] | None = None) -> None:
        self.machine = DeviceMachine(device="d-1", labels=labels or {}, durable=durable)
        self.now = 2000
        self.latest = signed()

    @property
    def state(self) -> DeviceState:
        return self.machine.state

    def __call__(self, *events: Any, now: int | None = None) -> list[Any]:
        self.now = self.now if now is None else now
        out: list[Any] = []
        for event in events:
            out += self.machine.handle(event, self.now)
            self.machine.validate()
        return out

    def plan(
        self, round_: int = 1, version: int = 1, *, verdict: PlanVerdict = NO_OBJECTION, **changes: Any
    ) -> list[Any]:
        """A plan arrives."""
        self.latest = signed(round_, version, **changes)
        return self(events.PlanArrived(self.latest, verdict))

    def train(self, verdict: PlanVerdict = NO_OBJECTION) -> list[Any]:
        """The training for the latest plan ends."""
        return self(events.TrainingDone(self.latest, UPDATE, verdict))

    def train_and_store(self) -> list[Any]:
        self.train()
        return self(events.AnswerStored(answer(self.latest.plan.round)))


def kinds(instructions: list[Any]) -> list[str]:
    return [type(each).__name__ for each in instructions]


def patch_blob(target: int) -> Publishable:
    return make_publishable(f"patch to {target}".encode())


def patch(base: int, target: int) -> PatchRef:
    return PatchRef(
        base_version=base,
        base_sha256=sha(base),
        target_version=target,
        target_sha256=sha(target),
        blob=patch_blob(target).ref,
    )


def manifest(version: int, *patches: PatchRef, full_version: int | None = None, **changes: Any) -> Manifest:
    full = version if full_version is None else full_version
    whole = {
        "version": version,
        "parent": version - 1,
        "name": "m",
        "sha256": sha(version),
        "size": FILE.ref.raw_size,
        "card": CARD.ref,
        "full": FILE.ref,
        "full_version": full,
        "full_sha256": sha(full),
        "patches": patches,
    }
    return Manifest(**{**whole, **changes})
