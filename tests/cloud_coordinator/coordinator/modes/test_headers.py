"""An update header that fails a check is left out of the commit, with its reason."""

from __future__ import annotations

import random
from pathlib import Path
from typing import Any

import pytest
from fleetfed_testing.coordinator_harness import World, round_config
from fleetfed_testing.scripted_gateway import ScriptedGateway
from fleetfed_testing.signed_fleet import SignedFleet

from fleetfed.shared.errors import RejectReason
from fleetfed.shared.trust.certificates import Role
from fleetfed.shared.trust.verifier import Authority
from fleetfed.shared.wire.envelope import FIELDS_BYTES, MessageKind
from fleetfed.shared.wire.messages import Commit
from fleetfed.shared.wire.selection import is_selected, site_limit
from fleetfed.shared.wire.topics import Verb
from tests.cloud_coordinator.coordinator.plain_round import Open, _revoke


def reasons(commit: Commit) -> list[str]:
    return sorted(commit.excluded.values())


@pytest.mark.long
async def test_forged_header_is_excluded_from_the_commit(round_: Open) -> None:
    good, *_ = round_.updates(round_.north)
    forged = bytearray(good.message.header.encode())
    forged[FIELDS_BYTES + 4] ^= 1
    commit = await round_.propose(round_.north, [bytes(forged)])
    assert reasons(commit) == ["bad_signature"]
    assert not commit.members


async def test_device_of_another_authority_is_excluded_from_the_commit(round_: Open) -> None:
    stranger = ScriptedGateway(SignedFleet(), "north", []).update("x", round_.plan, round_.hash, round_.ring)
    assert reasons(await round_.propose(round_.north, [stranger.message.header.encode()])) == ["bad_certificate"]


async def test_update_signed_by_a_gateway_is_excluded_from_the_commit(round_: Open) -> None:
    good, *_ = round_.updates(round_.north)
    forged = round_.north.signer.sign_raw(
        MessageKind.UPDATE,
        good.message.body,
        raw_size=good.message.header.fields.raw_size,
        compressed=True,
        now=round_.plan.opened,
        round=1,
        extension=good.message.header.extension,
    )
    assert reasons(await round_.propose(round_.north, [forged.header.encode()])) == ["wrong_role"]


@pytest.mark.long_cases
@pytest.mark.parametrize(
    ("changes", "reason"),
    [
        ({"round": 7}, "wrong_round"),
        ({"plan": b"p" * 32}, "wrong_plan"),
        ({"model_sha256": b"m" * 32}, "wrong_model"),
        ({"dimension": 3}, "wrong_shape"),
        ({"bits": 3}, "wrong_shape"),
        ({"meta_words": 1}, "wrong_shape"),
        ({"mode": 9}, "wrong_shape"),
    ],
)
async def test_update_that_does_not_match_the_plan_is_excluded(
    round_: Open, changes: dict[str, Any], reason: str
) -> None:
    header = round_.update("a", **changes).message.header.encode()
    assert reasons(await round_.propose(round_.north, [header])) == [reason]


@pytest.mark.long_cases
@pytest.mark.parametrize("header", [b"x", b"FFM1" + bytes(300), random.Random(1).randbytes(500)])
async def test_malformed_header_is_excluded_from_the_commit(round_: Open, header: bytes) -> None:
    commit = await round_.propose(round_.north, [header])
    assert reasons(commit) in (["truncated"], ["malformed"], ["unknown_version"])


async def test_device_in_two_proposals_is_committed_only_in_the_first(round_: Open) -> None:
    shared = round_.update("nested", "below").message.header.encode()
    first = await round_.propose(round_.north, [shared])
    second = await round_.propose(round_.south, [shared])
    assert len(first.members) == 16
    assert not second.members
    assert reasons(second) == ["duplicate"]


async def test_second_update_of_a_device_is_excluded_as_duplicate(round_: Open) -> None:
    headers = [round_.update("a", seed=seed).message.header.encode() for seed in (1, 2)]
    commit = await round_.propose(round_.north, headers)
    assert len(commit.members) == 16
    assert reasons(commit) == ["duplicate"]


@pytest.mark.long
async def test_updates_beyond_the_cohort_cap_are_excluded(round_: Open) -> None:
    headers = [round_.update(f"m{i}").message.header.encode() for i in range(8)]
    commit = await round_.propose(round_.north, headers)
    assert len(commit.members) == 6 * 16
    assert reasons(commit) == ["cohort_full"] * 2


@pytest.mark.long
async def test_cohort_cap_applies_to_each_gateway_separately(round_: Open) -> None:
    for gateway in (round_.north, round_.south):
        headers = [round_.update(f"{gateway.name}-{i}", gateway.name).message.header.encode() for i in range(6)]
        assert len((await round_.propose(gateway, headers)).members) == 6 * 16


@pytest.mark.long
async def test_device_revoked_between_ingest_and_commit_is_excluded(round_: Open) -> None:
    headers = [update.message.header.encode() for update in round_.updates(round_.north)]
    await _revoke(round_, "b")
    commit = await round_.propose(round_.north, headers)
    assert len(commit.members) == 2 * 16
    assert reasons(commit) == ["revoked"]


async def test_device_revoked_during_proposal_verification_is_excluded(round_: Open) -> None:
    async with round_.world.busy_workers():
        await round_.world.deliver("north", Verb.PROPOSE, round_.proposal(round_.north))
        await _revoke(round_, "b")
    commit = round_.world.commits("north")[-1][0]
    assert len(commit.members) == 2 * 16
    assert reasons(commit) == ["revoked"]


@pytest.mark.long
async def test_a_proposal_must_be_repeated_if_the_authorities_change_while_it_is_verified(round_: Open) -> None:
    world = round_.world
    async with world.busy_workers():
        await world.deliver("north", Verb.PROPOSE, round_.proposal(round_.north))
        world.coordinator.context.verifier.trust([Authority(bytes(32), frozenset(Role))])
    assert not world.commits("north")
    assert world.receipts("north")[-1].reason is RejectReason.OVERLOADED


async def test_second_device_with_the_same_message_id_is_excluded(round_: Open) -> None:
    for device in ("a", "b"):
        signer = round_.world.fleet.signer(device, Role.DEVICE, "north")
        signer._randomness = lambda size: b"i" * size
    commit = await round_.propose(round_.north)
    assert len(commit.members) == 2 * 16
    assert reasons(commit) == ["duplicate"]


@pytest.mark.long
async def test_secure_round_excludes_devices_beyond_their_sites_limit(tmp_path: Path) -> None:
    world = World(tmp_path, rounds=round_config(weight_cap=50, fraction=0.05))
    sites = [ScriptedGateway(world.fleet, f"s{site}", [f"d-{site}-{each}" for each in range(10)]) for site in range(8)]
    await world.join(*sites)
    plan, plan_hash, ring = world.plan()
    site = min(sites, key=lambda each: site_limit(plan, plan_hash, each.name))
    limit = site_limit(plan, plan_hash, site.name)
    headers = [each.message.header.encode() for each in site.train(plan, plan_hash, ring)]
    await world.deliver(site.name, Verb.PROPOSE, site.propose(plan, plan_hash, headers))
    (exchange,) = world.store.exchanges(plan.round)
    beyond = sum(not is_selected(plan_hash, name, limit) for name in site.devices)
    assert exchange.excluded["not_selected"] == beyond > 0
    await world.close()
