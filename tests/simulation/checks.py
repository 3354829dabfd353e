"""What must hold of a fleet when all is over."""

from __future__ import annotations

from dataclasses import dataclass
from pathlib import Path
from typing import TYPE_CHECKING, Any

import numpy as np
from fleetfed_testing.waiting import PATIENCE

from fleetfed.device.storage.records import AnswerKind, AnswerOutcome
from fleetfed.shared.aggregate.accumulator import PartialSum, Ring
from fleetfed.shared.trust.verifier import Verifier
from fleetfed.shared.wire import codec
from fleetfed.shared.wire.envelope import open_body, parse_header
from fleetfed.shared.wire.messages import Commit
from fleetfed.shared.wire.topics import Broadcast
from tests.simulation.setting import BELOW, DIRECT, SITES

if TYPE_CHECKING:
    from tests.simulation.world import World


@dataclass
class Sum:
    """What the coordinator made a version of: integers of the coordinates, contributors, a device's limit, words."""

    values: list[int]
    count: int
    limit: int
    words: Any
    ring: Ring

    @classmethod
    def of(cls, total: PartialSum) -> Sum:
        """A sum that may change later."""
        values = [int(value) for value in total.values()]
        return cls(values, total.count, total.ring.limit(1), total.words.copy(), total.ring)


def check(world: World) -> None:
    """Assert all that `world` promises.

    Raises:
        AssertionError: what does not hold.
    """
    coordinator = world.coordinator.coordinator
    rounds, versions = coordinator.context.store.rounds(limit=1000), coordinator.context.store.versions(limit=1000)
    assert len({each.number for each in rounds}) == len(rounds)
    assert len({each.version for each in versions}) == len(versions)
    for record in rounds:
        assert record.outcome, f"round {record.number} is open"
        assert record.outcome == "committed" or record.reason, f"round {record.number}: no reason"
        exchanges = coordinator.context.store.exchanges(record.number)
        for each in exchanges:
            # Nobody here lies, so no sum is garbage.
            assert not each.failed, f"round {record.number}: {each.gateway}: {each.failed}"
        if record.outcome == "committed":
            _check_sum(world, record.number, exchanges)
    latest = coordinator.versions.latest
    for name, device in world.devices.items():
        models = device.store.models
        if name in world.revoked and (not models or models[0].sha256 != latest.sha256):
            continue
        file = device.store.model_path(models[0]).read_bytes()
        assert file == coordinator.context.blobs.get(latest.file), f"{name} holds another file"
    _check_results(world, {each.number: each for each in rounds})
    if world.setting.mechanism:
        _check_budgets(world)
    _check_leftovers(world)
    _check_retained(world)
    _check_current(world)
    held = secrets_on_disk(world)
    assert not held, f"keys of rounds that are over: {held}"


def _check_sum(world: World, number: int, exchanges: list[Any]) -> None:
    total, ledger = world.sums[number], world.ledger
    members = [member for each in exchanges for member in each.contributors]
    names = {member.device for member in members}
    assert len(names) == len(members) == total.count, f"round {number}: {len(members)} members, sum {total.count}"
    if not world.setting.mechanism:
        for index, value in enumerate(total.values):
            expected = total.limit if f"d-{index + 1}" in names else 0
            assert value == expected, f"round {number}: d-{index + 1} counts {value / total.limit}"
    if world.setting.secure:
        plain = np.zeros_like(total.words)
        for member in members:
            plain += ledger.contributions[member.message_id]
        if world.setting.mechanism:
            plain += _gateway_noise(world, number, names)
        # These devices have no held-out examples, so they blind those words.
        total.ring.meta.clear_blinded_holdout(plain[total.ring.layout.value_words :])
        assert np.array_equal(total.words, plain), f"round {number}: not the sum of what its devices packed"
    ids = {member.message_id for member in members}
    revealed = {each.gateway: each for each in exchanges if each.reveal_header is not None}
    for message_id, (device, gateway, round_) in ledger.accepted.items():
        exchange = revealed.get(DIRECT[gateway])
        if round_ != number or exchange is None or message_id in ids or device in world.revoked:
            continue
        raw = exchange.commit
        header = parse_header(raw)
        commit = codec.decode(Commit, open_body(header.fields, raw[header.size :]), limit=1 << 20)
        if ledger.headers[message_id] in commit.excluded or SITES[gateway] in exchange.left_out:
            continue
        siblings = [each for each in exchange.members if world.setting.devices[each.device] == SITES[gateway]]
        if gateway == DIRECT[gateway] or siblings:
            raise AssertionError(f"round {number}: {device} was accepted by {gateway} and is not in the sum")


def _gateway_noise(world: World, number: int, contributors: set[str]) -> Any:
    """Return the noise that the contributors' gateways added. The coordinator must count exactly that noise."""
    gateways = {BELOW[world.setting.devices[device]] for device in contributors}
    counted = world.ledger.counted_sites[number]
    assert counted == len(gateways), f"round {number}: noise of {counted} sites is counted, not of {len(gateways)}"
    noises = [world.ledger.noise[gateway, number] for gateway in gateways]
    if world.setting.mechanism == "gateways":
        assert all(noise.any() for noise in noises), f"round {number}: a site has no noise"
    return np.sum(noises, axis=0, dtype=np.uint64)


def _check_budgets(world: World) -> None:
    """Every update that left a device is charged to its budget, whether or not it counted."""
    for name, device in world.devices.items():
        charged = device.store.ledger.spent
        assert charged >= len(world.ledger.rounds_sent(name)), f"{name} is charged for only {charged} rounds"


def _check_results(world: World, rounds: dict[int, Any]) -> None:
    """Every device with a receipt knows whether its update counts, and no device believes what is not true."""
    store = world.coordinator.coordinator.context.store
    counted = {
        member.message_id: record.version
        for record in rounds.values()
        if record.version
        for exchange in store.exchanges(record.number)
        for member in exchange.contributors
    }
    for name, device in world.devices.items():
        if name in world.revoked:
            continue
        for answer in device.store.outcomes():
            version = counted.get(answer.message_id, 0)
            story = f"round {answer.round}: {name}: {answer.outcome} {answer.version} {answer.reason}, is in {version}"
            assert answer.version in (0, version), story
            assert not version or answer.outcome in (AnswerOutcome.ACCEPTED, AnswerOutcome.UNANSWERED), story
            if answer.outcome is AnswerOutcome.ACCEPTED and answer.kind is AnswerKind.UPDATE:
                assert answer.version, story
            if answer.message_id in world.ledger.accepted:
                assert answer.outcome is not AnswerOutcome.PENDING, story


def _check_retained(world: World) -> None:
    """What the coordinator says to all is at every site."""
    for name, gateway in world.gateways.items():
        above, below = gateway.gateway.upstream, gateway.gateway.site
        for what in (Broadcast.REVOKED, Broadcast.MODEL, Broadcast.PLAN):
            said = [
                world.network.broker(side.config.port).retained.get(topics.broadcast(what))
                for side, topics in ((gateway.gateway._above, above), (gateway.gateway._below, below))
            ]
            payloads = [message and message.payload for message in said]
            assert payloads[0] == payloads[1], f"{name} has not passed on {what}"
        retained = world.network.broker(gateway.gateway._below.config.port).retained
        assert below.broadcast(Broadcast.TRUST) in retained, f"the site of {name} has no trust metadata"


def _check_current(world: World) -> None:
    """Every member is connected, and has the coordinator's policy, revocations and release.

    No device serves a withdrawn release.
    """
    coordinator = world.coordinator.coordinator
    policy = coordinator.shared.trust.store.trust.policy.version
    release = coordinator.registry.released_version
    for name in world.members:
        assert world.network.links(name), f"{name} is not connected"
    withdrawn: set[int] = set()
    for name, gateway in world.gateways.items():
        _check_trust(world, name, gateway.gateway._verifier, policy)
        released = {each.version for each in gateway.gateway.relay.manifest.releases}
        assert released == {release} - {0}, f"{name} has the releases {released}, and not {release}"
        withdrawn.update(*(each.withdrawn for each in gateway.gateway.relay.manifest.releases))
    for name, device in world.devices.items():
        if name not in world.revoked:
            assert device.runtime is not None
            verifier = device.runtime._trust.verifier
            _check_trust(world, name, verifier, policy)
            assert not verifier.revocations.serials, f"{name} got the revocations of other devices"
            received = device.store.received_release
            assert received == release or not release, f"{name} has release {received}, and not {release}"
            # A device checks a release in a real thread.
            if (thread := device.worker._thread) is not None:
                thread.join(PATIENCE)
            served = device.runtime._releases.directory.current()
            assert served is None or served.version not in withdrawn, f"{name} serves a withdrawn release"


def _check_trust(world: World, name: str, verifier: Verifier, policy: int) -> None:
    assert verifier.policy.version == policy, f"{name} has policy {verifier.policy.version}, and not {policy}"
    known = verifier.revocations.version if verifier.has_list else 0
    assert known == len(world.revoked), f"{name} has revocation list {known}, and not {len(world.revoked)}"


def _check_leftovers(world: World) -> None:
    assert not world.moves()
    for broker in world.network.brokers.values():
        for session in broker.sessions.values():
            assert session.link is None or not session.waiting(), f"{session.name} has {session.waiting()} waiting"
            # Whoever died while it listened to a chunk listens until that is cleared.
            chunks = [each for each in session.filters if "/blob/" in each and each not in broker.retained]
            assert not chunks or session.name in world.revoked, f"{session.name} still listens to {chunks}"
    for gateway in world.gateways.values():
        assert not gateway.gateway.executor._tasks
        assert gateway.gateway.writer.idle
        assert gateway.gateway._worker.idle


def secrets_on_disk(world: World) -> list[str]:
    """Files of coordinator and gateways that hold a key which ever opened a mask seed or a body."""
    found = []
    if world.ledger.secrets:
        for name in ("c-main", *world.gateways):
            directory: Path = world.root / name / "state"
            for path in sorted(each for each in directory.rglob("*") if each.is_file()):
                data = path.read_bytes()
                if any(secret in data for secret in world.ledger.secrets):
                    found.append(str(path.relative_to(world.root)))
    return found
