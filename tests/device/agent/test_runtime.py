"""The device as a whole: a real process or thread, a real broker with mutual TLS, a gateway that signs for real."""

from __future__ import annotations

import dataclasses
import hashlib
import os
import signal
from concurrent.futures import ThreadPoolExecutor

import numpy as np
import pytest
from fleetfed_testing.device_site import CARD, MODEL, Site, digest, end, next_version
from fleetfed_testing.permissions import readable_by_others
from fleetfed_testing.signed_fleet import SignedFleet

from fleetfed.device import config
from fleetfed.device.agent.runtime import DeviceRuntime
from fleetfed.device.enrollment.renewal import CertificateRenewed
from fleetfed.device.participation import readiness
from fleetfed.device.storage.store import DeviceStore
from fleetfed.device.training.factory import make_trainer
from fleetfed.device.training.tflite import TfliteTrainer
from fleetfed.device.training.trainer import Trained, TrainingTask
from fleetfed.shared.aggregate.accumulator import Accumulator, Ring
from fleetfed.shared.aggregate.body import decode_body
from fleetfed.shared.aggregate.lanes import levels
from fleetfed.shared.clock import unix_ms
from fleetfed.shared.errors import NotReadyError, RejectReason
from fleetfed.shared.round_scheme import derive_scheme
from fleetfed.shared.system import on_demand
from fleetfed.shared.trust.certificates import Role, issue
from fleetfed.shared.trust.identity import Identity
from fleetfed.shared.wire.envelope import MessageKind, SignedHeader
from fleetfed.shared.wire.messages import (
    NO_MESSAGE_ID,
    DeclineReason,
    MemberState,
    Receipt,
    Revocations,
    Training,
)
from fleetfed.shared.wire.revocations import extension_of, revoked_header
from fleetfed.shared.wire.topics import Broadcast, MemberKind, Verb
from fleetfed.shared.wire.update import UpdateExtension


@pytest.mark.long
def test_device_completes_a_round_and_applies_the_next_patch(site: Site) -> None:
    """The update is what the plan asks for, adds up, and the next version arrives as a patch."""
    stop = site.thread()
    site.publish_model()
    plan, plan_hash = site.next_plan()
    header, body = site.update()
    extension = UpdateExtension.decode(header)
    assert header.fields.round == plan.round
    assert extension.plan == plan_hash
    assert extension.model_sha256 == digest(MODEL.data)
    sizes = tuple(slot.size for slot in CARD.tensors)
    q = plan.train.quantization
    ring = Ring.of(sizes, bits=q.bits, lane_bits=q.lane_bits, weight_cap=q.weight_cap)
    values, meta = decode_body(
        body, dimension=plan.train.dimension, limit=levels(q.bits), meta_words=extension.meta_words
    )
    accumulator = Accumulator(ring, capacity=10)
    accumulator.accumulate(values, meta)
    summed = accumulator.report().meta()
    assert summed.count == 1
    assert summed.weight == 85
    assert summed.examples == 85
    assert summed.holdout_examples == 15
    assert np.count_nonzero(values) > 100
    manifest, blobs, file = next_version(site, 0.01)
    site.gateway.publish_model(manifest, blobs, missing=frozenset())
    site.gateway.end_round(plan.round, plan_hash, version=2)
    status = site.wait_status(lambda s: s["model_version"] == 2 and s["rounds"][-1]["outcome"] == "accepted")
    assert status["model_sha256"] == hashlib.sha256(file).hexdigest()
    assert status["site"] == "north"
    assert status["rejected"] == {}
    assert status["rounds"][0]["steps"] == 6
    assert site.gateway.presence["d-1"].work_time == status["rounds"][0]["work_time"] > 0
    stop()
    site.gateway.wait(lambda: site.gateway.presence["d-1"].state is MemberState.SLEEPING)
    assert len(site.gateway.updates) == 1


@pytest.mark.long
def test_masked_update_is_resent_unchanged_after_a_restart(site: Site) -> None:
    """Nothing leaves before the gateway cosigned; what leaves is masked, and after a restart the same bytes."""
    gateway = site.gateway
    gateway.receipts = "silent"
    stop = site.thread()
    site.publish_model()
    plan, plan_hash = site.next_plan(secure=gateway.fleet.secure())
    site.wait_status(lambda s: s["state"] == "waiting")
    assert gateway.updates == []
    gateway.publish_cosign(plan, plan_hash)
    header, body = site.update(1)
    stop()
    gateway.receipts = None
    site.thread()
    site.update(2)
    assert gateway.messages[0] == gateway.messages[1]
    ring = derive_scheme(plan, tuple(slot.size for slot in CARD.tensors)).ring
    values, meta = site.fleet.open_update(header, body, ring)
    contribution = ring.meta.decode(meta)
    assert (contribution.count, contribution.weight) == (1, 85)
    assert np.count_nonzero(values) > 100
    assert np.abs(values).max() <= levels(plan.train.quantization.bits)
    status = site.wait_status(lambda s: s["rounds"][0]["outcome"] == "accepted")
    assert status["rejected"] == {}


@pytest.mark.long
def test_rejected_plan_is_declined_and_shown_in_the_status(site: Site) -> None:
    """Nothing can be sealed to the coordinator's key."""
    gateway = site.gateway
    site.thread()
    site.publish_model()
    plan, plan_hash = site.next_plan(secure=gateway.fleet.secure(seal_key=bytes(32)))
    gateway.publish_cosign(plan, plan_hash)
    gateway.wait(lambda: gateway.declines)
    _, decline = gateway.declines[0]
    assert (decline.plan, decline.reason) == (plan_hash, DeclineReason.POLICY)
    assert decline.detail.startswith("bad_box: the coordinator's public key")
    status = site.wait_status(lambda s: s["rounds"] and s["rounds"][0]["outcome"] == "declined:policy")
    assert status["rejected"] == {"bad_box": 1}
    assert status["rounds"][0]["detail"] == decline.detail
    assert gateway.updates == []


@pytest.mark.long
@pytest.mark.needs("mosquitto")
def test_device_answers_a_plan_published_while_asleep_over_mosquitto(mosquitto_site: Site) -> None:
    """What was said while it slept is waiting for it."""
    site = mosquitto_site
    stop = site.thread()
    site.publish_model()
    site.next_plan()
    site.update(1)
    site.wait_status(lambda s: s["rounds"][-1]["outcome"] == "accepted")
    stop()
    site.next_plan()
    site.thread()
    site.update(2)
    site.wait_status(lambda s: s["rounds"][-1]["outcome"] == "accepted")


@pytest.mark.long
def test_device_started_after_the_plan_was_published_sends_an_update(site: Site) -> None:
    """Everything was said before it woke."""
    site.publish_model()
    site.next_plan()
    site.thread()
    header, _ = site.update()
    assert header.fields.round == 1


def test_a_model_that_becomes_corrupt_while_the_device_runs_is_downloaded_again(site: Site) -> None:
    site.thread()
    site.publish_model()
    site.wait_status(lambda status: status["model_version"] == 1)
    (path,) = site.directory.glob("state/models/*.tflite")
    with path.open("r+b") as file:
        file.seek(CARD.tensors[0].offset)
        file.write(b"flip")
    site.next_plan()
    site.update()
    assert path.read_bytes() == MODEL.data


def test_certificate_renewal_takes_effect_and_keeps_the_pending_update(site: Site) -> None:
    site.gateway.receipts = "silent"
    site.thread()
    site.publish_model()
    site.next_plan()
    site.update(1)
    old = site.device
    renewed = _renewed(site, old.certificate.serial + 1000)
    certificate = renewed.certificate
    assert site.gateway.presence["d-1"].serial == old.certificate.serial
    site.runtime._queue.put(CertificateRenewed(renewed))
    # At once: an old certificate that has run out is on no list.
    site.gateway.wait(lambda: site.gateway.presence["d-1"].serial == certificate.serial)
    assert site.gateway.presence["d-1"].until == certificate.not_after
    site.gateway.receipts = None
    site.broker.restart()
    # The update in flight is the same message, with the certificate that it was signed with.
    site.update(2)
    assert site.gateway.messages[0] == site.gateway.messages[1]
    site.wait_status(lambda s: s["rounds"][0]["outcome"] == "accepted")
    plan, _ = site.next_plan()

    # Not the third update: the first may have come three times, again from the device and again from the broker.
    def new() -> list[SignedHeader]:
        return [update[1] for update in site.gateway.updates if update[1].fields.round == plan.round]

    site.gateway.wait(new)
    assert new()[0].certificate == renewed.encoded_certificate
    site.wait_status(lambda s: s["rounds"][1]["outcome"] == "accepted")


def test_device_rests_while_its_ready_command_fails(site: Site, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(readiness, "CHECK_INTERVAL_SECONDS", 0.02)
    plugged = site.directory / "plugged"
    text = f'[data]\npath = "data.npz"\n[ready]\ncommand = "test -e {plugged}"'
    batches = 0

    class Unplugged(TfliteTrainer):
        """Loses the condition after the second batch."""

        def train(self, task: TrainingTask) -> Trained:
            def time_is_up(needed: float) -> bool:
                nonlocal batches
                batches += 1
                if batches == 2:
                    plugged.unlink()
                    site.wait_status(lambda s: s["not_ready"])
                return task.time_is_up(needed)

            return super().train(dataclasses.replace(task, time_is_up=time_is_up))

    stop = site.thread(text=text, trainer=Unplugged(config.load(site.settings(text))))
    site.publish_model()
    site.next_plan(training=Training(epochs=1000))
    site.gateway.wait(lambda: "d-1" in site.gateway.presence)
    presence = site.gateway.presence["d-1"]
    assert (presence.state, presence.problem) == (MemberState.RESTING, "command")
    assert "resting: test exited with status 1" in site.wait_status(lambda s: s["state"] == "waiting")["not_ready"]
    plugged.touch()
    # It has trained two batches of 5000.
    header, _ = site.update()
    assert header.fields.round == 1
    site.gateway.wait(lambda: site.gateway.presence["d-1"].state is MemberState.RESTING)
    stop()
    assert site.gateway.presence["d-1"].state is MemberState.RESTING, "no round waits for its return"


def test_run_once_completes_pending_work_and_exits(site: Site, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(on_demand, "IDLE_EXIT_SECONDS", 0.5)
    site.publish_model()
    site.next_plan()

    def run_once() -> None:
        settings = config.load(site.settings())
        device = DeviceRuntime(
            settings, site.device, DeviceStore(settings.state), make_trainer(settings), software="test"
        )
        with ThreadPoolExecutor(1) as thread:
            ended = thread.submit(device.run, once=True, wait=1.0)
            try:
                site.gateway.wait(ended.done)
            finally:
                device.request_stop()
        ended.result()

    run_once()
    assert site.status["rounds"][0]["outcome"] == "accepted"
    assert (site.directory / "state/release/model.tflite").exists()
    run_once()
    assert len(site.gateway.updates) == 1
    assert site.gateway.presence["d-1"].state is MemberState.SLEEPING
    site.broker.stop()
    with pytest.raises(NotReadyError, match="broker"):
        run_once()


@pytest.mark.slow
def test_device_requests_chunks_that_the_broker_lost(site: Site) -> None:
    site.thread()
    site.gateway.publish_model(site.manifest, site.blobs, missing=frozenset({0}))
    site.gateway.wait(lambda: site.gateway.needs)
    assert site.gateway.needs[0].missing == (0,)


@pytest.mark.long
def test_invalid_messages_are_counted_and_leave_the_model_unchanged(site: Site) -> None:
    """Attacks, one after the other, on a device that holds version 1; then an honest round."""
    gateway = site.gateway
    # The device would fetch the metadata after a bad certificate, and then reject that message a second time.
    gateway.publish(gateway.topics.broadcast(Broadcast.TRUST), b"")
    site.thread()
    site.publish_model()
    site.wait_status(lambda s: s["model_version"] == 1)
    before = site.status["model_sha256"]
    model, plan = gateway.topics.broadcast(Broadcast.MODEL), gateway.topics.broadcast(Broadcast.PLAN)
    manifest, _, _ = next_version(site, 0.01)
    stranger = SignedFleet(live=True).signer("coordinator", Role.COORDINATOR, "_")
    traitor = site.fleet.signer("g-north", Role.GATEWAY)
    honest = gateway.fleet.coordinator
    now = unix_ms()
    good = honest.sign(MessageKind.MANIFEST, manifest, now=now).encode()
    attacks = [
        (model, b"garbage", "truncated"),
        (plan, os.urandom(3000), "malformed"),
        (plan, good, "malformed"),
        (model, good[:-1], "truncated"),
        (model, good[:200] + bytes([good[200] ^ 1]) + good[201:], None),
        (model, good[:-1] + bytes([good[-1] ^ 1]), "body_mismatch"),
        (model, stranger.sign(MessageKind.MANIFEST, manifest, now=now).encode(), "bad_certificate"),
        (model, traitor.sign(MessageKind.MANIFEST, manifest, now=now).encode(), "wrong_role"),
        (model, honest.sign(MessageKind.MANIFEST, manifest, now=now - 9000, lifetime=1000).encode(), "expired"),
        (model, honest.sign(MessageKind.MANIFEST, b"\xc1", now=now).encode(), "malformed"),
    ]
    counted: dict[str, int] = {}
    for number, (topic, payload, reason) in enumerate(attacks, start=1):
        gateway.publish(topic, payload)
        status = site.wait_status(lambda s: sum(s["rejected"].values()) == number)  # noqa: B023
        if reason is not None:
            assert status["rejected"].get(reason, 0) == counted.get(reason, 0) + 1, (number, status["rejected"])
        counted = status["rejected"]
    # A patch that makes another file than promised; the full file that follows it is not there.
    _, wrong, _ = next_version(site, 0.02)
    patch = dataclasses.replace(manifest.patches[0], blob=wrong[-1].ref)
    gateway.publish_model(dataclasses.replace(manifest, patches=(patch,)), wrong[-1:])
    site.wait_status(lambda s: s["rejected"].get("body_mismatch") == counted["body_mismatch"] + 1)
    assert site.status["model_sha256"] == before
    assert site.status["model_version"] == 1
    plan_, _ = site.next_plan()
    header, _ = site.update()
    assert header.fields.round == plan_.round


@pytest.mark.long
def test_revoked_coordinator_is_still_rejected_after_a_restart(site: Site) -> None:
    stop = site.thread()
    site.publish_model()
    site.wait_status(lambda s: s["model_version"] == 1)
    _revoke(site, site.fleet.coordinator.certificate.serial)
    site.next_plan()
    site.wait_status(lambda s: s["rejected"].get("revoked") == 1)
    stop()
    site.gateway.session.publish(site.gateway.topics.broadcast(Broadcast.REVOKED_SHORT), b"", retain=True)
    site.thread()
    # The manifest and the plan, both retained.
    site.wait_status(lambda s: s["rejected"].get("revoked", 0) >= 3)
    assert site.gateway.updates == []


@pytest.mark.long_cases
@pytest.mark.parametrize("renewed", [False, True])
def test_revoked_device_reports_its_revocation_and_stops_training(
    site: Site, renewed: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("fleetfed.shared.wire.readiness.ANNOUNCE_AFTER_MS", 0)
    stop = site.thread()
    site.publish_model()
    site.wait_status(lambda s: s["model_version"] == 1 and not s["not_ready_reason"])
    serial = site.device.certificate.serial
    if renewed:
        serial += 1000
        site.runtime._queue.put(CertificateRenewed(_renewed(site, serial)))
        site.gateway.wait(lambda: site.gateway.presence["d-1"].serial == serial)
    body = Receipt(message_id=NO_MESSAGE_ID, header=revoked_header(serial, 2), reason=RejectReason.REVOKED)
    word = site.gateway.signer.sign(MessageKind.RECEIPT, body, now=unix_ms()).encode()
    site.gateway.session.publish(site.gateway.topics.down(MemberKind.DEVICE, "d-1", Verb.RECEIPT), word)
    site.wait_status(lambda s: "own certificate was revoked" in s["not_ready_reason"])
    site.gateway.wait(lambda: site.gateway.presence["d-1"].problem == "revoked")
    site.next_plan()
    site.wait_status(lambda s: s["rejected"].get("revoked") == 1)
    if not renewed:
        stop()
        site.thread()
        site.next_plan()
        site.wait_status(lambda s: s["rejected"].get("revoked", 0) >= 2)
    assert site.gateway.updates == []


def _renewed(site: Site, serial: int) -> Identity:
    """The device's identity with a new certificate."""
    certificate = dataclasses.replace(site.device.certificate, serial=serial)
    encoded = issue(certificate, site.fleet.authority)
    return dataclasses.replace(site.device, certificate=certificate, encoded_certificate=encoded)


def _revoke(site: Site, serial: int) -> None:
    signer = site.fleet.signer("authority", Role.AUTHORITY, "_")
    body = Revocations(version=2, serials=(serial,), for_devices=(serial,))
    message = signer.sign(MessageKind.REVOCATIONS, body, now=unix_ms(), extension=extension_of(body))
    site.gateway.publish(site.gateway.topics.broadcast(Broadcast.REVOKED_SHORT), message.header.encode())


SLOW_TRAINER = """
import os, time
from pathlib import Path
import numpy as np
from fleetfed.device.training.trainer import Trained

HERE = Path(__file__).parent

class Slow:
    def prepare(self, card): return ""
    def train(self, task):
        (HERE / "began").write_text("")
        while not (HERE / "go").exists():
            time.sleep(0.005)
        delta = task.rng.normal(0, 0.01, task.card.parameters).astype(np.float32)
        return Trained(delta=delta, examples=10, seen=10, steps=1, training_loss=1.0)

def factory(settings): return Slow()
"""


@pytest.mark.slow
@pytest.mark.smoke
def test_sigkill_during_and_after_training_yields_a_single_update(site: Site) -> None:
    """A real process, SIGKILL twice: it trains again, makes one update, and sends the same bytes after the second."""
    (site.directory / "slow_trainer.py").write_text(SLOW_TRAINER)
    text = 'trainer = "slow_trainer:factory"'
    began, go = site.directory / "began", site.directory / "go"
    site.publish_model()
    site.next_plan()
    first = site.process(text)
    site.gateway.wait(began.exists)
    end(first)
    site.gateway.wait(lambda: site.gateway.presence["d-1"].state is MemberState.LOST)
    began.unlink()
    go.write_text("")
    site.gateway.receipts = "silent"
    second = site.process(text)
    site.update(1)
    end(second)
    assert began.exists()
    site.gateway.receipts = None
    third = site.process(text)
    site.update(2)
    assert site.gateway.messages[0] == site.gateway.messages[1]
    site.wait_status(lambda s: s["rounds"][0]["outcome"] == "accepted")
    log = end(third, signal.SIGTERM)
    assert third.returncode == 0, log
    site.gateway.wait(lambda: site.gateway.presence["d-1"].state is MemberState.SLEEPING)


@pytest.mark.long
@pytest.mark.usefixtures("no_umask")
@pytest.mark.parametrize("is_shared", [False, True])
def test_state_is_private_whatever_the_umask_except_for_a_shared_release(site: Site, is_shared: bool) -> None:
    state = site.directory / "state"
    state.mkdir(mode=0o755)
    group = os.getegid() if is_shared else ""
    stop = site.thread(text=f'[data]\npath = "data.npz"\n[release]\ngroup = "{group}"')
    site.publish_model()
    site.next_plan()
    site.update()
    stop()
    assert (state / "status.json").exists()
    readable = {path.relative_to(state).parts[0] for path in readable_by_others(state)}
    assert readable <= ({"release"} if is_shared else set())
    assert (state / "release").stat().st_mode & 0o077 == (0o050 if is_shared else 0)
