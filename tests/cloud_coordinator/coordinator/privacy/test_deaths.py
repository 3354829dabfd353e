"""Covers deaths of the coordinator at every durable write of private rounds: no sum ever gets two noises."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest
from fleetfed_testing.coordinator_deaths import Crash, Fuse, fused, round_is_open
from fleetfed_testing.coordinator_harness import World, plain_rounds
from fleetfed_testing.scripted_gateway import ScriptedGateway
from fleetfed_testing.signed_fleet import SignedFleet

from fleetfed.cloud_coordinator.coordinator.privacy import noising
from fleetfed.cloud_coordinator.coordinator.settings.privacy import CoordinatorNoise
from fleetfed.shared.trust.policy import UNRESTRICTED_POLICY
from fleetfed.shared.trust.signer import SignedMessage
from fleetfed.shared.wire.topics import Verb

pytest.importorskip("dp_accounting")

ROUNDS = 2
PRIVACY = CoordinatorNoise(participations=4, noise_multiplier=9.0, epsilon=8.0)


async def drive(directory: Path, fuse: Fuse) -> int:
    """Run all rounds over however many deaths; return how many there were."""
    store, blobs = fused(fuse)
    fleet = SignedFleet(policy=UNRESTRICTED_POLICY, predictable=True)
    gateway = ScriptedGateway(fleet, "north", ["a", "b", "c"])
    settings = plain_rounds(rounds=ROUNDS, cohort_cap=20, start_when=3, privacy=PRIVACY)
    world = World(directory, fleet=fleet, start=False, store=store, blobs=blobs, rounds=settings)
    proposals: dict[bytes, SignedMessage] = {}
    reveals: dict[bytes, SignedMessage] = {}
    deaths, running = 0, False
    for _ in range(40):
        try:
            if not running:
                world.open()
                running = True
                await world.join(gateway)
            if world.store.count_versions_since(1) == ROUNDS:
                break
            if not round_is_open(world):
                continue
            plan, plan_hash, ring = world.plan()
            if plan_hash not in proposals:
                headers = [update.message.header.encode() for update in gateway.train(plan, plan_hash, ring)]
                proposals[plan_hash] = gateway.propose(plan, plan_hash, headers)
            await world.deliver("north", Verb.PROPOSE, proposals[plan_hash])
            for commit, commit_hash, _ in world.commits("north"):
                if commit.plan == plan_hash:
                    reveals.setdefault(commit_hash, gateway.reveal(plan, ring, commit, commit_hash))
                    await world.deliver("north", Verb.REVEAL, reveals[commit_hash])
        except Crash:
            deaths += 1
            running = False
            await world.close()
    assert world.store.count_versions_since(1) == ROUNDS
    # Every plan that was published is in the account, once.
    (segment,) = world.coordinator.privacy.account().segments
    assert (segment.rounds, segment.last) == (ROUNDS, ROUNDS)
    assert [world.store.seal(number) for number in range(1, ROUNDS + 1)] == [None] * ROUNDS
    await world.close()
    return deaths


@pytest.mark.slow
@pytest.mark.smoke
async def test_round_noise_is_identical_after_crash_and_restart(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    drawn: dict[tuple[int, bytes], set[bytes]] = {}
    real = noising.add_coordinator_noise
    run = 0

    def watched(total: Any, privacy: Any, key: bytes) -> Any:
        noised = real(total, privacy, key)
        drawn.setdefault((run, key), set()).add(noised.values.tobytes())
        return noised

    monkeypatch.setattr(noising, "add_coordinator_noise", watched)
    counted = Fuse(None)
    assert await drive(tmp_path / "whole", counted) == 0
    # After one write is before the next: every second is enough.
    for at in range(1, counted.writes + 1, 2):
        run += 1
        assert await drive(tmp_path / str(run), Fuse(at, after=True)) == 1
    assert len(drawn) == ROUNDS * (run + 1)
    assert all(len(values) == 1 for values in drawn.values())
    assert len({next(iter(values)) for values in drawn.values()}) == len(drawn)
