"""Covers trust metadata on a device: it takes a bundle while it runs, keeps it, forgets coordinators that are gone."""

from __future__ import annotations

import hashlib
import json
import threading
from collections.abc import Callable, Iterator
from contextlib import closing
from dataclasses import replace
from pathlib import Path
from typing import Any

import numpy as np
import pytest
from fleetfed_testing.brokers import RunningBroker
from fleetfed_testing.lone_gateway import LoneGateway, write_settings
from fleetfed_testing.signed_fleet import SignedFleet
from fleetfed_testing.small_models import manifest_of, plan_for
from fleetfed_testing.trust_repository import DAY, Owners
from fleetfed_testing.waiting import PATIENCE

from fleetfed.cloud_coordinator.authority.keys.pki import MemberRole
from fleetfed.device import config
from fleetfed.device.agent.runtime import DeviceRuntime
from fleetfed.device.incoming.trust import DeviceTrust, TrustChange
from fleetfed.device.round import state_machine
from fleetfed.device.storage.records import Answer, AnswerKind, AnswerOutcome
from fleetfed.device.storage.store import DeviceStore
from fleetfed.device.training.factory import make_trainer
from fleetfed.models import zoo
from fleetfed.shared.clock import unix_ms
from fleetfed.shared.errors import RejectReason
from fleetfed.shared.trust.certificates import Role
from fleetfed.shared.trust.policy import UNRESTRICTED_POLICY
from fleetfed.shared.wire.messages import DeclineReason, Mode
from fleetfed.shared.wire.topics import Broadcast

MODEL = zoo.load("digits", seed=1)
HONEST, THIEF = b"h" * 16, b"t" * 16
FAR = 2**50


# --- What is on disk --------------------------------------------------------------------------------------------------


def answer(round_: int, signer: bytes, **changes: Any) -> Answer:
    plan = hashlib.sha256(f"{round_}".encode()).digest()
    made = Answer(
        round=round_,
        plan=plan,
        kind=AnswerKind.DECLINE,
        message_id=plan[:16],
        header=plan,
        expires=1000,
        size=10,
        signer=signer,
    )
    return replace(made, **changes)


def test_floors_raised_by_an_untrusted_key_revert_to_the_trusted_values(tmp_path: Path) -> None:
    store = DeviceStore(tmp_path)
    store.raise_floor(3, HONEST, decided=30)
    store.raise_floor(FAR, THIEF, decided=FAR)
    assert not store.discard_untrusted(lambda _: True)
    assert (store.floor, store.decision_floor) == (FAR, FAR)
    assert store.discard_untrusted(lambda key: key == HONEST)
    store.close()
    again = DeviceStore(tmp_path)
    assert (again.floor, again.decision_floor) == (3, 30)
    again.close()


def test_trusted_key_keeps_a_floor_that_an_untrusted_key_reached_first(tmp_path: Path) -> None:
    store = DeviceStore(tmp_path)
    store.raise_floor(3, THIEF, decided=FAR)
    store.raise_floor(3, HONEST, decided=30)
    store.raise_floor(3, HONEST, decided=20)
    store.discard_untrusted(lambda key: key == HONEST)
    assert (store.floor, store.decision_floor) == (3, 30)
    store.close()


def test_answers_to_an_untrusted_coordinator_do_not_block_later_rounds(tmp_path: Path) -> None:
    store = DeviceStore(tmp_path)
    honest, far = answer(4, HONEST), answer(FAR, THIEF)
    for each in (honest, far):
        store.store_answer(each, b"header", b"body")
        store.save_outcome(replace(each, outcome=AnswerOutcome.UNANSWERED))
    assert store.discard_untrusted(lambda key: key == HONEST)
    assert store.durable_state().answer == replace(honest, outcome=AnswerOutcome.UNANSWERED)
    store.close()
    again = DeviceStore(tmp_path)
    assert again.durable_state().answer == replace(honest, outcome=AnswerOutcome.UNANSWERED)
    again.store_answer(answer(5, HONEST), b"header", b"body")
    again.close()


def test_version_floor_raised_by_many_signers_survives_a_restart(tmp_path: Path) -> None:
    store = DeviceStore(tmp_path)
    for number in range(1, 40):
        store.raise_floor(number, bytes([number]) * 16)
    store.close()
    again = DeviceStore(tmp_path)
    assert again.floor == 39
    again.close()


# --- A running device -------------------------------------------------------------------------------------------------


class Site:
    """A broker, a gateway that does as told, owners, and a device that trusts them."""

    def __init__(self, directory: Path, broker: RunningBroker) -> None:
        self.directory, self.broker = directory, broker
        self.fleet = SignedFleet(live=True)
        self.gateway = LoneGateway(broker.config("g-north", MemberRole.GATEWAY), self.fleet)
        self.thief = self.fleet.signer("thief", Role.COORDINATOR, "_")
        self.honest = self.fleet.coordinator
        self.owners = Owners(
            now=unix_ms(),
            authority=self.fleet.authority,
            coordinators=[each.certificate.public_key for each in (self.honest, self.thief)],
        )
        device = self.fleet.identity("d-1", Role.DEVICE)
        self.device = replace(device, root=self.owners.roots[0], bundle=b"corrupt")
        rng = np.random.default_rng(5)
        shape = (50, *MODEL.card.input_shape)
        np.savez(directory / "data.npz", x=rng.normal(0, 0.1, shape).astype(np.float32), y=rng.integers(0, 10, 50))
        self._stop: Callable[[], None] | None = None

    def start(self) -> None:
        path = write_settings(self.directory, self.device, self.broker.config("d-1"), '[data]\npath = "data.npz"')
        settings = config.load(path)
        runtime = DeviceRuntime(
            settings, self.device, DeviceStore(settings.state), make_trainer(settings), software="test"
        )
        thread = threading.Thread(target=runtime.run, name="device")
        thread.start()

        def stop() -> None:
            runtime.request_stop()
            thread.join(PATIENCE)
            assert not thread.is_alive()

        self._stop = stop

    def stop(self) -> None:
        if self._stop is not None:
            self._stop()
            self._stop = None

    def close(self) -> None:
        self.stop()
        self.gateway.close()

    def publish_trust(self, bundle: bytes | None = None) -> None:
        topic = self.gateway.topics.broadcast(Broadcast.TRUST)
        self.gateway.publish(topic, self.owners.bundle() if bundle is None else bundle)

    def publish_model(self, version: int = 1, decided: int = 0) -> None:
        sha256 = hashlib.sha256(MODEL.data).digest()
        self.manifest, blobs = manifest_of(MODEL.data, MODEL.card, version=version, sha256=sha256)
        releases = (replace(self.manifest.releases[0], decided=decided),)
        self.gateway.publish_model(replace(self.manifest, releases=releases), blobs)

    def publish_plan(self, round_: int, policy: int = 1, **changes: Any) -> None:
        plan = plan_for(MODEL.card, self.manifest, round_=round_, policy=policy, **changes)
        self.gateway.publish_plan(plan)

    def speak_as(self, coordinator: Any) -> None:
        self.fleet.coordinator = coordinator

    def wait_status(self, condition: Callable[[dict[str, Any]], Any]) -> None:
        def holds() -> bool:
            try:
                return bool(condition(json.loads((self.directory / "state" / "status.json").read_text())))
            except (OSError, ValueError, KeyError):
                return False

        self.gateway.wait(holds)


@pytest.fixture
def site(tmp_path: Path, embedded_broker: Callable[..., RunningBroker]) -> Iterator[Site]:
    site = Site(tmp_path, embedded_broker())
    yield site
    site.close()


@pytest.mark.long
def test_device_trusts_listed_coordinators_and_enforces_a_new_policy(site: Site) -> None:
    site.start()
    site.publish_model()
    site.wait_status(lambda status: status["rejected"].get("wrong_role"))
    site.publish_trust()
    site.wait_status(lambda status: status["trust"]["policy"] == 1)
    site.publish_model()
    site.publish_plan(1)
    site.gateway.wait(lambda: len(site.gateway.updates) == 1)
    # A policy that comes while it runs: the same plan would be too weak now.
    site.owners.policy = replace(UNRESTRICTED_POLICY, version=2, modes=(Mode.SECURE,))
    site.owners.next("targets")
    site.publish_trust()
    site.wait_status(lambda status: status["trust"]["policy"] == 2)
    site.publish_plan(2, policy=2)
    site.gateway.wait(lambda: site.gateway.declines)
    assert site.gateway.declines[-1][1].reason is DeclineReason.POLICY
    site.wait_status(lambda status: status["rejected"].get(RejectReason.BELOW_POLICY))


@pytest.mark.long
def test_restarted_device_keeps_its_trust_bundle_and_rejects_an_older_one(site: Site) -> None:
    site.publish_trust()
    old = site.owners.bundle()
    site.owners.next()
    site.publish_trust()
    site.start()
    site.wait_status(lambda status: status["trust"]["versions"]["timestamp"] == 2)
    site.stop()
    # The broker has nothing, and then an old one.
    site.publish_trust(b"")
    site.start()
    site.publish_model()
    site.wait_status(lambda status: status["model_version"] == 1)
    site.publish_trust(old)
    site.wait_status(lambda status: status["rejected"].get(RejectReason.BAD_METADATA))
    site.wait_status(lambda status: status["trust"]["versions"]["timestamp"] == 2)


@pytest.mark.long
def test_a_plan_that_comes_before_the_trust_metadata_waits_for_it(site: Site) -> None:
    site.owners.now -= 2 * DAY
    withheld = site.owners.bundle()
    site.owners.now += 2 * DAY
    # It lost its state: its identity directory knows the coordinator, and nothing that is current.
    site.device = replace(site.device, bundle=withheld)
    site.start()
    site.publish_model()
    site.wait_status(lambda status: status["model_version"] == 1)
    site.publish_plan(1)
    site.owners.next()
    site.publish_trust()
    site.gateway.wait(lambda: len(site.gateway.updates) == 1)
    assert not site.gateway.declines


@pytest.mark.long
def test_a_plan_that_only_an_older_policy_forbids_waits_for_the_newer_one(site: Site) -> None:
    site.owners.policy = replace(UNRESTRICTED_POLICY, version=1, modes=(Mode.SECURE,))
    site.device = replace(site.device, bundle=site.owners.bundle())
    site.start()
    site.publish_model()
    site.wait_status(lambda status: status["model_version"] == 1)
    site.publish_plan(1, policy=2)
    site.owners.policy = replace(UNRESTRICTED_POLICY, version=2)
    site.owners.next("targets")
    site.publish_trust()
    site.gateway.wait(lambda: len(site.gateway.updates) == 1)
    assert not site.gateway.declines


@pytest.mark.long
def test_messages_received_before_trust_metadata_are_verified_again(site: Site) -> None:
    site.start()
    site.publish_model()
    site.publish_plan(1)
    site.wait_status(lambda status: status["rejected"].get("wrong_role") == 2)
    site.publish_trust()
    site.gateway.wait(lambda: len(site.gateway.updates) == 1)


@pytest.mark.long_cases
@pytest.mark.parametrize("has_old_metadata", [False, True])
def test_missed_trust_metadata_is_fetched_again(site: Site, miss_once: set[str], has_old_metadata: bool) -> None:
    if has_old_metadata:
        site.owners.now -= 2 * DAY
        site.device = replace(site.device, bundle=site.owners.bundle())
        site.owners.now += 2 * DAY
        site.owners.next()
    miss_once.add(site.gateway.topics.broadcast(Broadcast.TRUST))
    site.publish_trust()
    site.start()
    site.gateway.wait(lambda: not miss_once)
    site.publish_model()
    site.publish_plan(1)
    site.gateway.wait(lambda: len(site.gateway.updates) == 1)
    assert not site.gateway.declines


@pytest.mark.long
def test_device_with_stale_trust_metadata_sends_no_update(site: Site, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(state_machine, "TRUST_METADATA_WAIT_MS", 100)
    site.owners.now -= 2 * DAY
    withheld = site.owners.bundle()
    site.owners.now += 2 * DAY
    # What a device that was off for two days has on disk.
    site.device = replace(site.device, bundle=withheld)
    site.start()
    site.publish_model()
    site.wait_status(lambda status: status["model_version"] == 1)
    site.publish_plan(1)
    site.gateway.wait(lambda: site.gateway.declines)
    assert site.gateway.declines[-1][1].reason is DeclineReason.POLICY
    site.wait_status(lambda status: status["trust"]["stale"] and status["rejected"].get(RejectReason.STALE_TRUST))
    site.owners.next()
    site.publish_trust()
    site.wait_status(lambda status: not status["trust"]["stale"])
    site.publish_plan(2)
    site.gateway.wait(lambda: len(site.gateway.updates) == 1)


def test_delisting_a_coordinator_restarts_a_device_that_stored_nothing_of_it(site: Site) -> None:
    """The end of a round is remembered only in memory."""
    with closing(DeviceStore(site.directory / "state")) as store:
        trust = DeviceTrust(site.device, store, own_policy=None, clock=unix_ms, steady=unix_ms)
        topic = site.gateway.topics.broadcast(Broadcast.TRUST)
        trust.receiver.receive(topic, site.owners.bundle(), unix_ms())
        assert trust.take_changes() == {TrustChange.STORED}
        site.owners.coordinators = [site.honest.certificate.public_key]
        site.owners.next("targets")
        trust.receiver.receive(topic, site.owners.bundle(), unix_ms())
        assert TrustChange.COORDINATOR_REMOVED in trust.take_changes()


def test_delisting_a_compromised_coordinator_discards_its_versions_and_rounds(site: Site) -> None:
    site.publish_trust()
    site.start()
    site.wait_status(lambda status: status["trust"]["policy"] == 1)
    site.publish_model(1)
    site.publish_plan(1)
    site.gateway.wait(lambda: len(site.gateway.updates) == 1)
    site.speak_as(site.thief)
    site.publish_model(FAR, decided=FAR)
    site.wait_status(lambda status: status["release"]["version"] == FAR)
    site.publish_plan(FAR)
    site.gateway.wait(lambda: len(site.gateway.updates) == 2)
    site.speak_as(site.honest)
    site.publish_model(2)
    site.wait_status(lambda status: status["rejected"].get(RejectReason.REPLAYED))
    site.owners.coordinators = [site.honest.certificate.public_key]
    site.owners.next("targets")
    site.publish_trust()
    site.wait_status(lambda status: status["model_version"] == status["release"]["version"] == 2)
    site.gateway.wait(lambda: site.gateway.presence["d-1"].release == 2)
    site.publish_plan(2)
    site.gateway.wait(lambda: len(site.gateway.updates) == 3)
    assert site.gateway.updates[-1][1].fields.round == 2
