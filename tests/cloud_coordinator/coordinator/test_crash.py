"""Covers deaths of the coordinator right before and right after every durable write, and restarts from the same disk.

Whatever happens, the versions that come out are byte for byte those of an undisturbed run, with the same contributors;
and no gateway ever gets two commits for one round.
"""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest
from fleetfed_testing.coordinator_deaths import Crash, Fuse, fused, round_is_open
from fleetfed_testing.coordinator_harness import World, plain_rounds
from fleetfed_testing.scripted_gateway import ScriptedGateway
from fleetfed_testing.signed_fleet import SignedFleet

from fleetfed.cloud_coordinator.coordinator.config import OptimizerConfig, OptimizerName, StorageConfig
from fleetfed.shared.trust.policy import UNRESTRICTED_POLICY
from fleetfed.shared.trust.signer import SignedMessage
from fleetfed.shared.wire.messages import Mode
from fleetfed.shared.wire.topics import Verb


class Stubborn:
    """A gateway that sends the same bytes again until it is answered."""

    def __init__(self, gateway: ScriptedGateway) -> None:
        self.gateway = gateway
        self._proposals: dict[bytes, SignedMessage] = {}
        self._reveals: dict[bytes, SignedMessage] = {}

    async def propose(self, world: World) -> None:
        plan, plan_hash, ring = world.plan()
        if plan_hash not in self._proposals:
            updates = self.gateway.train(plan, plan_hash, ring, seed=plan.round)
            headers = [update.message.header.encode() for update in updates]
            self._proposals[plan_hash] = self.gateway.propose(plan, plan_hash, headers)
        await world.deliver(self.gateway.name, Verb.PROPOSE, self._proposals[plan_hash])

    async def reveal(self, world: World) -> None:
        plan, plan_hash, ring = world.plan()
        for commit, commit_hash, _ in world.commits(self.gateway.name):
            if commit.plan == plan_hash:
                if commit_hash not in self._reveals:
                    self._reveals[commit_hash] = self.gateway.reveal(plan, ring, commit, commit_hash)
                await world.deliver(self.gateway.name, Verb.REVEAL, self._reveals[commit_hash])


PLAIN = {"rounds": 2}
MASKED = {"rounds": 1, "mode": Mode.SECURE, "minimum_cohort": 2}


async def drive(directory: Path, fuse: Fuse, settings: dict[str, Any]) -> tuple[list[tuple[bytes, int]], int]:
    """Run all rounds; returns each version's hash with its contributors, and how often the coordinator died."""
    store, blobs = fused(fuse)
    fleet = SignedFleet(policy=UNRESTRICTED_POLICY, predictable=True)
    rounds = settings["rounds"]
    gateways = [
        Stubborn(ScriptedGateway(fleet, "north", ["a", "b", "c", "f"])),
        Stubborn(ScriptedGateway(fleet, "south", ["d", "e"])),
    ]
    world = World(
        directory,
        fleet=fleet,
        start=False,
        store=store,
        blobs=blobs,
        rounds=plain_rounds(weight_cap=50, start_when=6, **settings),
        optimizer=OptimizerConfig(name=OptimizerName.ADAM, learning_rate=0.01),
        storage=StorageConfig(full_every=2, keep_versions=3),
    )
    deaths = 0
    running = False
    for _ in range(40):
        try:
            if not running:
                world.open()
                running = True
                await world.join(*(each.gateway for each in gateways))
            if world.store.count_versions_since(1) == rounds:
                break
            for act in ("propose", "reveal"):
                for gateway in gateways:
                    if round_is_open(world):
                        await getattr(gateway, act)(world)
        except Crash:
            deaths += 1
            running = False
            await world.close()
    world.coordinator.machine.validate()
    found = [(v.sha256, v.contributors) for v in world.store.versions(limit=100)]
    patches = [v.patch_ref.digest for v in world.store.versions(limit=100) if v.patch_ref is not None]
    assert len(patches) == rounds
    assert [record.participants for record in world.store.rounds(limit=100) if record.version] == [6] * rounds
    assert [record.contributions for record in world.store.devices()] == [rounds] * 6
    for each in gateways:
        commits = world.commits(each.gateway.name)
        assert len({message for _, _, message in commits}) == len({commit.plan for commit, _, _ in commits}) == rounds
    assert world.store.seal(rounds) is None
    manifest = world.manifest()
    assert manifest.version == found_version(world)
    await world.close()
    return found, deaths


def found_version(world: World) -> int:
    latest = world.store.latest_version()
    assert latest is not None
    return latest.version


@pytest.mark.parametrize(
    ("settings", "every"),
    [
        pytest.param(PLAIN, 7, id="plain"),
        pytest.param(MASKED, 5, id="secure"),
        pytest.param(PLAIN, 1, id="plain, all", marks=pytest.mark.slow),
        pytest.param(MASKED, 1, id="secure, all", marks=pytest.mark.slow),
    ],
)
@pytest.mark.long
async def test_crash_at_any_write_yields_the_same_model_versions(
    tmp_path: Path, settings: dict[str, Any], every: int
) -> None:
    quiet = Fuse(None)
    expected, deaths = await drive(tmp_path / "quiet", quiet, settings)
    assert deaths == 0
    assert len(expected) == settings["rounds"] + 1
    assert quiet.writes > 10 * settings["rounds"]
    for after in (False, True):
        for at in range(1 + after, quiet.writes + 1, every):
            fuse = Fuse(at, after=after)
            found, deaths = await drive(tmp_path / f"{at}-{after}", fuse, settings)
            assert deaths == 1, (at, after)
            assert found == expected, (at, after)
