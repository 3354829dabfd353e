"""The coordinator signs what is current, takes what owners sign, and plans under the current policy."""

from __future__ import annotations

from collections.abc import AsyncIterator
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest
from fleetfed_testing.coordinator_harness import World
from fleetfed_testing.scripted_gateway import ScriptedGateway
from fleetfed_testing.signed_fleet import T0, SignedFleet
from fleetfed_testing.trust_repository import DAY, Owners, key

from fleetfed.shared.errors import RejectReason
from fleetfed.shared.trust.certificates import Role
from fleetfed.shared.trust.metadata import TrustSet
from fleetfed.shared.trust.policy import UNRESTRICTED_POLICY
from fleetfed.shared.wire.envelope import parse_header
from fleetfed.shared.wire.messages import Command, Outcome
from fleetfed.shared.wire.topics import Broadcast


class Trusting:
    """A coordinator with owners, and a member that listens."""

    def __init__(self, directory: Path, **settings: Any) -> None:
        fleet = SignedFleet(predictable=True)
        identity = fleet.identity("coordinator", Role.COORDINATOR, "_")
        self.owners = Owners(now=T0, coordinators=[identity.key.public], authority=fleet.authority)
        fleet.identities["coordinator"] = replace(identity, root=self.owners.roots[0], bundle=self.offer())
        self.world = World(directory, fleet=fleet, autostart=False, **settings)
        self.member = TrustSet(self.owners.roots[0])

    def offer(self) -> bytes:
        return self.owners.bundle(snapshot=b"", timestamp=b"")

    @property
    def published(self) -> bytes:
        return self.world.sent.retained[self.world.topics.broadcast(Broadcast.TRUST)]


@pytest.fixture
async def trusting(tmp_path: Path) -> AsyncIterator[Trusting]:
    made = Trusting(tmp_path)
    yield made
    await made.world.close()


async def test_trust_metadata_is_published_before_the_manifest(trusting: Trusting) -> None:
    topics = [topic for topic, _, _ in trusting.world.sent.packets]
    trust, model = (trusting.world.topics.broadcast(what) for what in (Broadcast.TRUST, Broadcast.MODEL))
    assert topics.index(trust) < topics.index(model)
    assert trusting.member.update(trusting.published, now=T0)
    assert trusting.member.trust is not None
    assert trusting.member.trust.expires == T0 + DAY


@pytest.mark.long
async def test_trust_metadata_is_renewed_when_due_even_after_restart(trusting: Trusting) -> None:
    first = trusting.published
    await trusting.world.pass_time(DAY // 2 + 1000)
    second = trusting.published
    assert second != first
    assert trusting.member.update(first, now=T0)
    assert trusting.member.update(second, now=trusting.world.clock.now)
    await trusting.world.restart()
    assert trusting.published == second, "not due yet"
    await trusting.world.close()
    trusting.world.clock.now += 3 * DAY
    trusting.world.open()
    assert trusting.member.update(trusting.published, now=trusting.world.clock.now)


async def test_plans_follow_the_latest_published_policy(trusting: Trusting) -> None:
    world = trusting.world
    north = ScriptedGateway(world.fleet, "north", ["a", "b", "c"])
    await world.join(north)
    trusting.owners.policy = replace(UNRESTRICTED_POLICY, version=7, minimum_lane_bits=8)
    trusting.owners.next("targets")
    answer = await world.ask(Command.KEYS_PUBLISH, bundle=trusting.offer())
    assert (answer.error, answer.result["policy"]) == ("", 7)
    assert trusting.member.update(trusting.published, now=world.clock.now)
    await world.ask(Command.ROUND_START, rounds=1)
    assert world.plan()[0].policy == 7
    # The settings do not keep this one: no such round is opened.
    await world.run_round(north)
    trusting.owners.policy = replace(UNRESTRICTED_POLICY, version=8, weight_cap=1)
    trusting.owners.next("targets")
    await world.ask(Command.KEYS_PUBLISH, bundle=trusting.offer())
    rejected = await world.ask(Command.ROUND_START, rounds=1)
    assert rejected.error
    assert "policy" in rejected.detail


@pytest.mark.long
async def test_bundle_not_signed_by_owners_is_rejected_without_changes(trusting: Trusting) -> None:
    before = trusting.published
    trusting.owners.policy = replace(UNRESTRICTED_POLICY, version=2)
    trusting.owners.next("targets")
    bad = trusting.owners.bundle(signers={"targets": [key("timestamp"), key("snapshot")]})
    answer = await trusting.world.ask(Command.KEYS_PUBLISH, bundle=bad)
    assert answer.error == RejectReason.BAD_METADATA
    assert "Nothing has changed" in answer.detail
    assert trusting.published == before
    assert (await trusting.world.ask(Command.KEYS_PUBLISH, bundle=trusting.offer())).error == ""


@pytest.mark.long
async def test_status_reports_expiring_and_stale_trust_metadata(trusting: Trusting) -> None:
    status = (await trusting.world.ask(Command.ROUND_STATUS)).result["trust"]
    assert (status["stale"], status["warnings"], status["versions"]["root"]) == (False, [], 1)
    await trusting.world.pass_time(80 * DAY)
    status = (await trusting.world.ask(Command.ROUND_STATUS)).result["trust"]
    assert "keys renew-metadata" in status["warnings"][0]
    await trusting.world.pass_time(12 * DAY)
    status = (await trusting.world.ask(Command.ROUND_STATUS)).result["trust"]
    assert status["stale"]


@pytest.mark.long
async def test_retained_messages_are_signed_again_after_key_rotation(trusting: Trusting) -> None:
    world = trusting.world
    north = ScriptedGateway(world.fleet, "north", ["a", "b", "c"])
    await world.join(north)
    await world.ask(Command.ROUND_START, rounds=2)
    await world.run_round(north)
    plan, _, _ = world.plan()
    before = world.manifest()
    # The owners list another key, and the coordinator is started with it.
    await world.close()
    identity = world.fleet.identity("coordinator-2", Role.COORDINATOR, "_")
    trusting.owners.coordinators.append(identity.key.public)
    trusting.owners.next("targets")
    world.identity = replace(identity, root=trusting.owners.roots[0], bundle=trusting.offer())
    world._signer = world.fleet.signer("coordinator-2", Role.COORDINATOR, "_")
    world.open()
    for what in (Broadcast.MODEL, Broadcast.RESULTS, Broadcast.PLAN):
        said = world.sent.retained[world.topics.broadcast(what)]
        assert parse_header(said).fields.sender == identity.certificate.key_id
    assert (world.manifest().version, world.manifest().sha256) == (before.version, before.sha256)
    assert (world.end().round, world.end().outcome) == (plan.round, Outcome.ABORTED)
    assert world.coordinator.history[-1].cause == "coordinator"
