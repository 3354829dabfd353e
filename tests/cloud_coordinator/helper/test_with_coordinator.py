"""Covers the helper together with a coordinator: both agree on which masks may be given."""

from __future__ import annotations

from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import pytest
from fleetfed_testing.coordinator_harness import World
from fleetfed_testing.scripted_gateway import ScriptedGateway
from fleetfed_testing.scripted_helper import ScriptedHelper
from fleetfed_testing.signed_fleet import T0, SignedFleet

from fleetfed.cloud_coordinator.coordinator.config import RoundConfig
from fleetfed.cloud_coordinator.coordinator.control.report import history_table
from fleetfed.cloud_coordinator.helper import events as ev
from fleetfed.cloud_coordinator.helper.checks import BadSeedsError, verify
from fleetfed.cloud_coordinator.helper.events import Key
from fleetfed.cloud_coordinator.helper.state_machine import HelperMachine
from fleetfed.shared.errors import RejectReason, RemoteProtocolError
from fleetfed.shared.trust.certificates import Role
from fleetfed.shared.trust.signer import SignedMessage
from fleetfed.shared.wire import codec
from fleetfed.shared.wire.chunks import split
from fleetfed.shared.wire.envelope import MessageKind, digest
from fleetfed.shared.wire.masking import MaskRequest, MaskSums
from fleetfed.shared.wire.messages import Commit, Mode, Revocations
from fleetfed.shared.wire.topics import MemberKind, Verb

DEVICES = [f"d{i}" for i in range(12)]
DAY = 86_400_000


class CheckingHelper(ScriptedHelper):
    """A helper that answers with the real checks and state machine."""

    def __init__(self, fleet: SignedFleet) -> None:
        super().__init__(fleet)
        self.verifier = fleet.verifier()
        self.machine = HelperMachine(period=15 * DAY)
        self.machine.handle(ev.Restored(), T0)

    def key(self, *, now: int = T0, lifetime: int = 30 * DAY, **changes: Any) -> bytes:
        """Create the helper's signed key and remember it."""
        message = super().key(now=now, lifetime=lifetime, **changes)
        key = Key(public=self.seal.public, message=message, issued=now, expires=now + lifetime)
        self.machine.handle(ev.KeyStored(key), now)
        return message

    def answer(self, world: World, request: MaskRequest, /, **changes: Any) -> SignedMessage:
        """Return the sums, or the rejection."""
        question, now = digest(codec.encode(request)), world.clock.now
        commit, header = world.opened(Commit, request.commit)
        fields: dict[str, Any] = {"commit": header.hash, "gateway": commit.gateway, "plan": commit.plan}
        try:
            job = verify(
                request,
                question,
                verifier=self.verifier,
                key=self.machine.key,
                secret=lambda public: self.seal,
                now=now,
            )
            (step,) = self.machine.handle(ev.RequestVerified(job), now)
            if isinstance(step, ev.RejectMasks):
                raise RemoteProtocolError(step.reason, step.detail)
            self.machine.handle(ev.MasksStored(job.claim), now)
            fields["sums"] = job.add_up()
        except RemoteProtocolError as error:
            bad = error.devices if isinstance(error, BadSeedsError) else ()
            fields |= {"sums": (), "reason": error.reason, "detail": error.detail, "bad": bad}
        self.machine.validate()
        assert world.coordinator.active.updates is not None
        number = world.coordinator.active.updates.plan.round
        return self.signer.sign(MessageKind.MASK_SUMS, MaskSums(**{**fields, **changes}), now=now, round=number)


def settings(**changes: Any) -> RoundConfig:
    values: dict[str, Any] = {
        "mode": Mode.SECURE,
        "seed_holders": 2,
        "minimum_cohort": 3,
        "weight_cap": 50,
        "start_when": len(DEVICES),
    }
    return RoundConfig(**{**values, **changes})


@pytest.fixture
async def worlds(tmp_path: Path) -> AsyncIterator[Any]:
    made: list[World] = []

    def make(**rounds: Any) -> World:
        made.append(World(tmp_path / str(len(made)), rounds=settings(**rounds)))
        return made[-1]

    yield make
    for world in made:
        world.coordinator.machine.validate()
        await world.close()


@pytest.mark.parametrize("bucket", [0, 3])
async def test_two_rounds_of_a_tree_give_the_versions_that_plain_ones_give(worlds: Any, bucket: int) -> None:
    plain = worlds(mode=Mode.PLAIN, seed_holders=1, rounds=2)
    flat = ScriptedGateway(plain.fleet, "g", DEVICES)
    await plain.join(flat)
    world = worlds(rounds=2, bucket=bucket)
    helper = CheckingHelper(world.fleet)
    top = ScriptedGateway(world.fleet, "top", DEVICES[:6], below={"a-west": DEVICES[6:]})
    await helper.join(world)
    await world.join(top)
    for version in (2, 3):
        await plain.run_round(flat)
        await world.run_round(top)
        await helper.answer_all(world)
        assert world.receipts("top")[-1].reason is None
        latest = world.store.latest_version()
        assert latest.version == version
        assert latest.sha256 == plain.store.latest_version().sha256
        await plain.pass_time(60_000)
        await world.pass_time(60_000)
    assert {(claim.round, claim.gateway) for claim in helper.machine.claims} == {(1, "top"), (2, "top")}


async def test_what_the_helper_rejects_counts_nothing_and_the_round_goes_on(worlds: Any) -> None:
    """The helper learned of a revocation that came too late for the commit."""
    world = worlds()
    helper = CheckingHelper(world.fleet)
    one = ScriptedGateway(world.fleet, "one", DEVICES[:5])
    two = ScriptedGateway(world.fleet, "two", DEVICES[5:])
    await helper.join(world)
    await world.join(one, two)
    await world.run_round(one)
    serial = world.fleet.identity("d0", Role.DEVICE, "one").certificate.serial
    helper.verifier.revoke(Revocations(version=2, serials=(serial,)))
    await helper.answer_all(world)
    assert world.receipts("one")[-1].reason is RejectReason.REVOKED
    assert not helper.machine.claims
    assert world.coordinator.helpers.asked == []
    await world.run_round(two)
    await helper.answer_all(world)
    assert world.store.latest_version().version == 2
    row = history_table(world.coordinator.history[-1])
    assert (row["contributors"], row["failed_reveals"]) == (7, {"revoked": 1})


@pytest.mark.parametrize("bucket", [0, 3])
async def test_a_junk_seal_for_the_helper_costs_its_gateway_one_sum_and_its_device_all_later_rounds(
    worlds: Any, bucket: int
) -> None:
    """The commit is final, a second sum without the device would be the device: it is left out of the next plan."""
    world = worlds(bucket=bucket)
    helper = CheckingHelper(world.fleet)
    one = ScriptedGateway(world.fleet, "one", DEVICES)
    await helper.join(world)
    await world.join(one)
    plan, plan_hash, ring = world.plan()
    one.train(plan, plan_hash, ring)
    bad = one.update("d3", plan, plan_hash, ring, change=lambda _, boxes: (*boxes[:2], bytes(len(boxes[2]))))
    headers = [each.message.header for each in one.updates.values() if each.device != "d3" or each is bad]
    await world.deliver("one", Verb.PROPOSE, one.propose(plan, plan_hash, [header.encode() for header in headers]))
    commit, commit_hash, _ = world.commits("one")[-1]
    assert bad.message.id in commit.members, "the coordinator cannot see it"
    await world.deliver("one", Verb.REVEAL, one.reveal(plan, ring, commit, commit_hash))
    await helper.answer_all(world)
    assert world.receipts("one")[-1].reason is RejectReason.BAD_BOX
    assert history_table(world.coordinator.history[-1])["failed_reveals"] == {"bad_box": 1}
    await world.pass_time(60_000)
    plan, plan_hash, ring = world.plan()
    assert (plan.round, world.quarantined()) == (2, {"d3"})
    one.devices.remove("d3")
    await world.run_round(one)
    await helper.answer_all(world)
    assert world.receipts("one")[-1].reason is None
    assert world.store.latest_version().version == 2


async def test_a_helper_can_have_nobody_set_aside_who_is_not_in_the_set(worlds: Any) -> None:
    world = worlds()
    helper = ScriptedHelper(world.fleet)
    one = ScriptedGateway(world.fleet, "one", DEVICES[:5])
    two = ScriptedGateway(world.fleet, "two", DEVICES[5:])
    await helper.join(world)
    await world.join(one, two)
    await world.run_round(one)
    ((request, _),) = helper.asked(world)
    lie = helper.answer(world, request, sums=(), reason=RejectReason.BAD_BOX, bad=("d0", "d9", "d-else"))
    for frame in split(lie.id, lie.encode()):
        await world.inbox.message(world.topics.up(MemberKind.HELPER, helper.name, Verb.MASKS), frame)
    assert set(world.coordinator.quarantine.devices) == {"d0"}
