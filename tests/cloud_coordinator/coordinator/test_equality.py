"""Covers equality: the same updates make the same version, however gateways split them, in any order, masked or not."""

from __future__ import annotations

import tempfile
from collections.abc import Sequence
from pathlib import Path
from typing import Any

import pytest
from fleetfed_testing.coordinator_harness import World, plain_rounds
from fleetfed_testing.scripted_gateway import ScriptedGateway
from hypothesis import given, settings
from hypothesis import strategies as st

from fleetfed.shared.trust.signer import SignedMessage
from fleetfed.shared.wire.messages import Mode
from fleetfed.shared.wire.topics import Verb

DEVICES = [f"d{i}" for i in range(7)]


async def version_of(
    directory: Path, parts: Sequence[Sequence[str]], rounds: int = 1, weight_cap: int = 50
) -> list[bytes]:
    world = World(directory, rounds=plain_rounds(weight_cap=weight_cap, start_when=len(DEVICES), rounds=rounds))
    gateways = [ScriptedGateway(world.fleet, f"g{i}", devices) for i, devices in enumerate(parts)]
    await world.join(*gateways)
    for number in range(rounds):
        await world.run_round(*gateways, seed=number)
    found = [record.sha256 for record in world.store.versions(limit=10)]
    assert len(found) == rounds + 1
    await world.close()
    return found


@pytest.mark.long
async def test_model_is_bit_identical_with_one_two_or_three_gateways(tmp_path: Path) -> None:
    flat = await version_of(tmp_path / "1", [DEVICES], rounds=3)
    assert len(set(flat)) == 4
    assert await version_of(tmp_path / "2", [DEVICES[:3], DEVICES[3:]], rounds=3) == flat
    assert await version_of(tmp_path / "3", [DEVICES[5:], DEVICES[:1], DEVICES[1:5]], rounds=3) == flat


@pytest.mark.long
async def test_uniform_and_weighted_means_give_different_models(tmp_path: Path) -> None:
    weighted = await version_of(tmp_path / "w", [DEVICES])
    plain = await version_of(tmp_path / "p", [DEVICES], weight_cap=1)
    assert weighted[1:] == plain[1:]
    assert weighted[0] != plain[0]


@pytest.mark.slow
@pytest.mark.smoke
@settings(max_examples=16)
@given(st.data())
async def test_reordered_and_repeated_messages_give_the_same_version(data: st.DataObject) -> None:
    masked = data.draw(st.booleans())
    # In secure mode a site of one device is left out.
    places = st.sets(st.integers(1, len(DEVICES) - 1), max_size=2)
    secure = data.draw(st.sampled_from([[], [2], [3], [2, 4], [3, 5]]) if masked else places.map(sorted))
    mode: dict[str, Any] = {"mode": Mode.SECURE, "minimum_cohort": 2} if masked else {}
    parts = [DEVICES[a:b] for a, b in zip([0, *secure], [*secure, len(DEVICES)], strict=True)]
    with tempfile.TemporaryDirectory() as name:
        expected = await version_of(Path(name) / "flat", [DEVICES])
        rounds = plain_rounds(weight_cap=50, start_when=len(DEVICES), rounds=1, **mode)
        world = World(Path(name) / "any", rounds=rounds)
        gateways = {f"g{i}": ScriptedGateway(world.fleet, f"g{i}", devices) for i, devices in enumerate(parts)}
        await world.join(*gateways.values())
        plan, plan_hash, ring = world.plan()
        proposals: dict[str, SignedMessage] = {}
        reveals: dict[str, SignedMessage] = {}
        for gateway in gateways.values():
            headers = [update.message.header.encode() for update in gateway.train(plan, plan_hash, ring)]
            proposals[gateway.name] = gateway.propose(plan, plan_hash, data.draw(st.permutations(headers)))
        acts = st.tuples(st.sampled_from(sorted(gateways)), st.booleans())
        chaos = data.draw(st.lists(acts, max_size=12))
        finish = data.draw(st.permutations(sorted(gateways)))
        order = [*chaos, *((name, False) for name in finish), *((name, True) for name in reversed(finish))]
        for name, reveal in order:
            commits = world.commits(name)
            if not reveal:
                await world.deliver(name, Verb.PROPOSE, proposals[name])
            elif commits:
                commit, commit_hash, _ = commits[-1]
                if name not in reveals:
                    reveals[name] = gateways[name].reveal(plan, ring, commit, commit_hash)
                await world.deliver(name, Verb.REVEAL, reveals[name])
            world.coordinator.machine.validate()
        assert [record.sha256 for record in world.store.versions(limit=10)] == expected
        for name in gateways:
            assert len({message for _, _, message in world.commits(name)}) == 1
            assert {receipt.reason for receipt in world.receipts(name)} == {None}
        await world.close()
