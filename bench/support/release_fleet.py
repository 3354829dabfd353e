"""A real coordinator with default settings, one scripted site, and an operator who only resumes."""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from dataclasses import replace
from pathlib import Path
from typing import Any, Final

import numpy as np
from fleetfed_testing.coordinator_harness import World
from fleetfed_testing.scripted_gateway import ScriptedGateway, Update
from fleetfed_testing.signed_fleet import SignedFleet

from bench.support.release_devices import Device, DeviceData, Versions
from fleetfed import Run
from fleetfed.cloud_coordinator.coordinator.config import ModelConfig
from fleetfed.cloud_coordinator.coordinator.settings.rounds import RoundConfig
from fleetfed.device.modes.plan import SignedPlan
from fleetfed.shared.aggregate.accumulator import Ring
from fleetfed.shared.aggregate.lanes import Words
from fleetfed.shared.control.states import State
from fleetfed.shared.model.table import read_weights
from fleetfed.shared.round_scheme import derive_ring
from fleetfed.shared.system.blobstore import BlobStore
from fleetfed.shared.wire.messages import Plan
from fleetfed.shared.wire.quarantine import quarantined_by
from fleetfed.shared.wire.topics import Broadcast, Verb

ROUND_MILLISECONDS: Final = 200
OPERATOR_MILLISECONDS: Final = 2000
EXTRA_ROUNDS: Final = 10
"""Rounds without a version do not count toward a run, so a run that is under attack may never finish."""


class Fleet:
    """One site with secure aggregation, the default policy and no validation set.

    Attributes:
        versions: The versions so far.
        devices: The devices by name.
        pauses: How often the coordinator has paused the rounds.
    """

    def __init__(self, start: Run, device_count: int, seed: int, directory: Path) -> None:
        self.versions = Versions(start)
        self.devices = {f"device-{number}": Device(self.versions) for number in range(device_count)}
        self.pauses = 0
        self._seed = seed
        self._runs = 0
        self._problems: dict[str, str] = {}
        members = SignedFleet(predictable=True)
        self._gateway = ScriptedGateway(members, "site", list(self.devices))
        self._world = World(directory, fleet=members, rounds=RoundConfig(), autostart=False, start=False)
        model = ModelConfig(file=start.save(directory / "start.tflite"))
        self._world.config = replace(self._world.config, model=model)
        self._world.open()
        self._blobs = BlobStore(directory / "state" / "blobs")

    @property
    def latest_version(self) -> int:
        return self._world.manifest().version

    @property
    def served_versions(self) -> list[int]:
        return [device.served for device in self.devices.values()]

    async def aclose(self) -> None:
        await self._world.close()

    async def warnings(self) -> list[str]:
        status = await self._ask("round.status")
        return list(status["warnings"])

    async def run(self, data: Sequence[DeviceData], settings: Mapping[str, Any] | None) -> None:
        """Train on new data until the run finishes. Without settings, wait for the last run to repeat."""
        world = self._world
        for device, own_data in zip(self.devices.values(), data, strict=True):
            device.use(own_data)
        self._runs += 1
        await world.join(self._gateway)
        if settings is not None:
            await self._ask("round.start", **settings)
        await self._wait_for(State.COLLECTING)
        self._follow_manifest()
        for position in range(world.coordinator.machine.run.config.rounds + EXTRA_ROUNDS):
            await self._play_round(position)
            await self._wait_for(State.COLLECTING, State.PAUSED, State.FINISHED)
            self._follow_manifest()
            if world.state() is State.PAUSED:
                self.pauses += 1
                await world.pass_time(OPERATOR_MILLISECONDS)
                await self._ask("round.resume")
                await self._wait_for(State.COLLECTING, State.PAUSED, State.FINISHED)
            if world.state() is not State.COLLECTING:
                return

    async def _ask(self, command: str, **arguments: Any) -> Mapping[str, Any]:
        response = await self._world.ask(command, **arguments)
        assert not response.error, response
        return response.result

    async def _wait_for(self, *states: State) -> None:
        world = self._world
        while world.state() not in states:
            deadline = world.coordinator.next_deadline()
            assert deadline is not None, f"the coordinator is stuck in the state {world.state()}"
            await world.pass_time(max(deadline - world.clock.now, 0))

    def _follow_manifest(self) -> None:
        """Fetch the new versions, and let each device check the release."""
        manifest = self._world.manifest()
        for version in (manifest.version, *(release.version for release in manifest.releases)):
            if version not in self.versions.weights:
                record = self._world.store.version(version)
                assert record is not None
                assert record.file is not None
                self.versions.weights[version] = read_weights(self._blobs.get(record.file), self.versions.card.table)
        if manifest.releases:
            for device in self.devices.values():
                device.check(manifest.releases[0])

    async def _play_round(self, position: int) -> None:
        world = self._world
        gateway = self._gateway
        plan, header = world.opened(Plan, self._retained(Broadcast.PLAN))
        signed = SignedPlan(plan, header.hash)
        ring = derive_ring(plan, tuple(tensor.size for tensor in self.versions.card.tensors))
        await self._report_problems()
        answers = self._collect(signed, ring, position)
        if len(answers) < plan.fewest_per_site:
            await world.pass_time(plan.expires - world.clock.now)
            return
        await world.pass_time(ROUND_MILLISECONDS)
        headers = [self._mask(name, words, signed, ring) for name, words in answers.items()]
        await world.deliver(gateway.name, Verb.PROPOSE, gateway.propose(plan, header.hash, headers))
        commit, commit_hash, _ = world.commits(gateway.name)[-1]
        await world.deliver(gateway.name, Verb.REVEAL, gateway.reveal(plan, ring, commit, commit_hash))
        world.sent.packets.clear()
        gateway.updates.clear()

    async def _report_problems(self) -> None:
        """Send the gateway's list of devices if the mistakes that they report have changed."""
        problems = {name: device.problem for name, device in self.devices.items() if device.problem}
        if problems != self._problems:
            self._problems = problems
            listed = self._gateway.listed(now=self._world.clock.now, problems=problems)
            await self._world.hear(self._gateway.name, Verb.DEVICES, listed)

    def _collect(self, signed: SignedPlan, ring: Ring, position: int) -> dict[str, Words]:
        """Let the devices answer in random order until the plan's quorum is reached."""
        plan = signed.plan
        names = list(self.devices)
        quarantined = quarantined_by(plan, self._retained(Broadcast.QUARANTINE))
        invited = len(set(names) - set(quarantined) - self._problems.keys())
        quorum = max(math.ceil(plan.quorum.fraction * invited), plan.fewest_per_site)
        round_seed = (self._seed, self._runs, position)
        answers: dict[str, Words] = {}
        for number in np.random.default_rng(round_seed).permutation(len(names)):
            name = names[number]
            if name not in quarantined and len(answers) < quorum:
                words = self.devices[name].answer(signed, ring, np.random.default_rng((*round_seed, number)))
                if words is not None:
                    answers[name] = words
        return answers

    def _mask(self, name: str, words: Words, signed: SignedPlan, ring: Ring) -> bytes:
        """Give the gateway a device's masked update, and return its header."""
        gateway = self._gateway
        message = gateway.fleet.secure_update(
            name,
            signed.plan,
            signed.hash,
            gateway_key=gateway.seal.public,
            words=words,
            site=gateway.name,
            now=self._world.clock.now,
            dimension=ring.layout.dimension,
            meta_words=ring.layout.meta_words,
        )
        gateway.updates[message.id] = Update(name, message, *ring.layout.unpack(words))
        return message.header.encode()

    def _retained(self, broadcast: Broadcast) -> bytes:
        return self._world.sent.retained.get(self._world.topics.broadcast(broadcast), b"")
