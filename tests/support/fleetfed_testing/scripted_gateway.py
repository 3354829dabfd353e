"""Gateways that do as a test of the coordinator says, with their devices."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass
from typing import Any, Literal

import numpy as np

from fleetfed.shared.aggregate.accumulator import Accumulator, Ring, encode_words
from fleetfed.shared.aggregate.body import encode_body
from fleetfed.shared.aggregate.lanes import Values, Words
from fleetfed.shared.aggregate.meta import Comparison, Contribution, private_meta
from fleetfed.shared.privacy.clipping import clip_and_round
from fleetfed.shared.round_scheme import derive_scheme
from fleetfed.shared.secure import masking as masked
from fleetfed.shared.trust.certificates import Role
from fleetfed.shared.trust.signer import SignedMessage
from fleetfed.shared.wire import codec
from fleetfed.shared.wire.devices import DeviceList, DeviceSummary
from fleetfed.shared.wire.envelope import Digest, HeaderFields, MessageId, MessageKind
from fleetfed.shared.wire.messages import Commit, DeviceCount, MemberState, Plan, Presence, Proposal, Reveal
from fleetfed.shared.wire.update import SECURE_MODE_CODE, Usage
from fleetfed_testing.signed_fleet import T0, Boxes, SignedFleet


@dataclass(frozen=True)
class Update:
    """A device's signed update, and the integers in it."""

    device: str
    message: SignedMessage
    values: Values
    meta: Words


def contribution_of(
    device: str, ring: Ring, *, seed: int = 0, correct: int | None = None, **answers: Any
) -> tuple[Values, Words]:
    """What a device has to say, drawn from its name and ``seed``: values and meta words.

    ``correct``: of its ten held-out examples; drawn as well where it is None. ``answers`` are those to an analytics
    query.
    """
    rng = np.random.default_rng([seed, *device.encode()])
    limit = ring.limit(1)
    values: Values = rng.integers(-limit, limit + 1, size=ring.layout.dimension).astype(np.int8)
    weight = int(rng.integers(1, ring.meta.weight_cap + 1))
    meta = ring.meta.encode(
        Contribution(
            weight=weight,
            examples=weight,
            training_loss=float(rng.uniform(0, 2)),
            holdout_examples=10,
            holdout_score=(int(rng.integers(4, 7)) if correct is None else correct) / 10,
            holdout_loss=0.5,
            clipped=(0,) * len(ring.meta.sizes),
            log2_rms=(-6.0,) * len(ring.meta.sizes),
            **answers,
        )
    )
    return values, meta


def clipped_contribution(plan: Plan, ring: Ring, seed: tuple[int, int]) -> tuple[Values, Words]:
    """What a device contributes to a DP round: a constant delta of length 5, clipped and rounded."""
    assert plan.privacy is not None
    sizes = ring.meta.sizes
    delta = np.full(sum(sizes), 5.0 / np.sqrt(sum(sizes)))
    grid = derive_scheme(plan, sizes).grid
    clipped = clip_and_round(delta, grid, clip=plan.privacy.clip, rng=np.random.default_rng(seed))
    return clipped.values, private_meta()


def members_of(commit: Commit) -> list[MessageId]:
    """The committed message ids."""
    return [MessageId(commit.members[i : i + 16]) for i in range(0, len(commit.members), 16)]


class ScriptedGateway:
    """A direct gateway: it proposes the real updates of its devices, and reveals the sum of the committed ones.

    Args:
        fleet: issues the identities and signs the updates.
        name: the gateway's id; it serves the site of the same name.
        devices: the devices of its own site.
        below: the devices of leaf gateways below it, by site.
        mode: the kind of updates that its devices send; by default what each plan asks for.

    Attributes:
        correct: how many of ten held-out examples the model gets right on each device; None draws it.
        longest: devices whose updates it says are the longest.
        training_time: milliseconds that each device needs.
        answers: each device's answers to an analytics query, by the names of `Contribution`.
        scores: the held-out score of each version so far, by its hash.
        usage: what each device reports.
    """

    def __init__(
        self,
        fleet: SignedFleet,
        name: str,
        devices: Sequence[str],
        *,
        below: Mapping[str, Sequence[str]] | None = None,
        mode: Literal["plain", "secure", "dp"] | None = None,
    ) -> None:
        self.fleet = fleet
        self.name = name
        self.mode = mode
        self.site_of = {device: site for site, own in {name: devices, **(below or {})}.items() for device in own}
        self.devices = list(self.site_of)
        self.signer = fleet.signer(name, Role.GATEWAY, name)
        self.seal = fleet.seal(name)
        self.updates: dict[bytes, Update] = {}
        self.correct: int | None = None
        self.training_time = 0
        self.usage: Usage | None = None
        self.answers: dict[str, Any] = {}
        self.scores: dict[bytes, float] = {}

    def compare(self, plan: Plan, score: float) -> Comparison | None:
        """The answer of a device whose data never change, if the plan's model has this score."""
        if plan.model is not None:
            self.scores[plan.model.model_sha256] = score
        if plan.compare is None:
            return None
        return Comparison(examples=10, candidate=score, release=self.scores.get(plan.compare.sha256, score))

    def _mode(self, plan: Plan) -> str:
        return self.mode or ("secure" if plan.secure else "dp" if plan.privacy else "plain")

    def presence(
        self, state: MemberState = MemberState.READY, *, session: int = 1, now: int = T0, clock_offset: int = 0
    ) -> bytes:
        """Its presence."""
        return codec.encode(
            Presence(state=state, session=session, since=now, software="test", clock_offset=clock_offset)
        )

    def device_count(self, *, now: int = T0, ready: int | None = None, **changes: Any) -> bytes:
        """Its device count, signed."""
        count = len(self.devices) if ready is None else ready
        body = DeviceCount(
            **{
                "site": self.name,
                "level": 0,
                "devices": len(self.devices),
                "ready": count,
                "sleeping": 0,
                "lost": 0,
                **changes,
            }
        )
        return self.signer.sign(MessageKind.DEVICE_COUNT, body, now=now).encode()

    def listed(self, *, now: int = T0, problems: dict[str, str] | None = None, **changes: Any) -> bytes:
        """The list of its devices, signed; ``changes`` are of every device. Those with ``problems`` are not ready."""
        known: dict[str, Any] = {"site": self.name, "state": MemberState.READY} | changes
        stopped = {name: {"state": MemberState.NOT_READY, "problem": label} for name, label in (problems or {}).items()}
        summaries = (DeviceSummary(id=device, **known | stopped.get(device, {})) for device in self.devices)
        devices = DeviceList(at=now, devices=tuple(summaries))
        return self.signer.sign(MessageKind.DEVICES, devices, now=now).encode()

    def update(
        self,
        device: str,
        plan: Plan,
        plan_hash: Digest,
        ring: Ring,
        /,
        *,
        seed: int = 0,
        words: Words | None = None,
        change: Callable[[Digest, Boxes], Boxes] | None = None,
        **changes: Any,
    ) -> Update:
        """A device's update, drawn from its name and ``seed``; it is the same contribution, masked or not.

        Args:
            device, plan, plan_hash, ring, seed: whose update it is, and for what.
            words: what to mask instead of the contribution: a device that lies.
            change: given the binding and the boxes of a masked update, returns other boxes.
            changes: arguments of `SignedFleet.update` or of `SignedFleet.secure_update`.
        """
        if self._mode(plan) == "dp":
            values, meta = clipped_contribution(plan, ring, (seed, self.devices.index(device)))
        else:
            comparison = self.compare(plan, 0.5 if self.correct is None else self.correct / 10)
            answers = {"comparison": comparison} | self.answers
            values, meta = contribution_of(device, ring, seed=seed, correct=self.correct, **answers)
        layout = ring.layout
        shape: dict[str, Any] = {"dimension": layout.dimension, "meta_words": layout.meta_words, "usage": self.usage}
        site, now = self.site_of.get(device, self.name), plan.opened + self.training_time
        arguments = {"site": site, "now": now, "lifetime": 0, **shape, **changes}

        def lie(header: HeaderFields, body: bytes, boxes: Boxes) -> tuple[bytes, Boxes]:
            fixed = self.fleet.extension(plan, plan_hash, mode=SECURE_MODE_CODE, **shape).fixed()
            return body, boxes if change is None else change(masked.binding(header, fixed), boxes)

        if self._mode(plan) == "secure":
            words = layout.pack(values, meta) if words is None else words
            arguments |= {"gateway_key": self.seal.public, "words": words, "change": lie}
            message = self.fleet.secure_update(device, plan, plan_hash, **arguments)
        else:
            body = encode_body(values, meta, limit=ring.own_limit if self._mode(plan) == "dp" else ring.limit(1))
            arguments |= {"body": body, "raw_size": layout.dimension, "compressed": True}
            message = self.fleet.update(device, plan, plan_hash, **arguments)
        self.updates[message.id] = Update(device, message, values, meta)
        return self.updates[message.id]

    def train(self, plan: Plan, plan_hash: Digest, ring: Ring, *, seed: int = 0) -> list[Update]:
        """An update of each device."""
        return [self.update(device, plan, plan_hash, ring, seed=seed) for device in self.devices]

    def propose(self, plan: Plan, plan_hash: Digest, headers: Iterable[bytes], /, **changes: Any) -> SignedMessage:
        """A signed proposal of these headers."""
        body = Proposal(**{"plan": plan_hash, "headers": tuple(headers), **changes})
        return self.signer.sign(MessageKind.PROPOSE, body, now=plan.opened, round=plan.round)

    def masked_sum(self, names: Iterable[bytes], ring: Ring) -> Words:
        """The masked words of these updates, opened and added."""
        total = ring.layout.zeros()
        for name in names:
            message = self.updates[name].message
            total += masked.open_words(message.header, message.body, secret=self.seal, n_words=ring.layout.n_words)
        return total

    def reveal(self, plan: Plan, ring: Ring, commit: Commit, commit_hash: Digest, /, **changes: Any) -> SignedMessage:
        """A signed reveal of exactly the committed members, except those of the sites in ``left_out``."""
        left_out = changes.get("left_out", {})
        names = members_of(commit)
        if left_out:
            names = [name for name in names if self.site_of[self.updates[name].device] not in left_out]
        fields: dict[str, Any] = {"plan": commit.plan, "commit": commit_hash, "count": len(names), "words": b""}
        if left_out and not names:
            fields["words"] = b""
        elif self._mode(plan) != "secure":
            total = Accumulator(ring, capacity=plan.quorum.cohort_cap)
            for name in names:
                total.accumulate(self.updates[name].values, self.updates[name].meta)
            fields["words"] = encode_words(total.report())
        else:
            fields["words"] = self.masked_sum(names, ring).astype("<u8").tobytes()
        return self.signer.sign(MessageKind.REVEAL, Reveal(**{**fields, **changes}), now=plan.opened, round=plan.round)
