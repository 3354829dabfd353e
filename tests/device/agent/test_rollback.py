"""Covers a device that is rolled back while the fleet uses a field that it must understand."""

from __future__ import annotations

import hashlib
import signal
from dataclasses import replace
from pathlib import Path

import pytest
from fleetfed_testing.device_site import CARD, MODEL, Site, end
from fleetfed_testing.newer_data import signed_with_limit, with_limit

from fleetfed.device.serving.applications import choose_release
from fleetfed.device.serving.directory import ReleaseDirectory
from fleetfed.device.storage.ledger import PrivacySpending
from fleetfed.device.storage.store import DeviceStore
from fleetfed.shared.errors import UnreadableStateError
from fleetfed.shared.system.files import add_checksum, strip_checksum, write_atomic
from fleetfed.shared.system.mirrored_file import MirroredFile
from fleetfed.shared.trust.certificates import Role
from fleetfed.shared.trust.metadata import TrustSet
from fleetfed.shared.trust.policy import Policy
from fleetfed.shared.wire import codec
from fleetfed.shared.wire.blobs import make_publishable
from fleetfed.shared.wire.messages import Release
from fleetfed.shared.wire.revocations import short_list
from fleetfed.shared.wire.topics import Broadcast
from tests.device.command import run
from tests.device.storage import test_store as stored

NEWER_CARD = make_publishable(with_limit(CARD.encode()))


def rolled_back(directory: Path) -> DeviceStore:
    """Return a store that held version 1 with a card that it does not understand now."""
    store = DeviceStore(directory)
    stored.with_version_one(store)
    store.close()
    (card,) = (directory / "cards").iterdir()
    card.write_bytes(add_checksum(with_limit(CARD.encode())))
    return DeviceStore(directory)


def test_unknown_card_is_discarded_but_floor_and_architecture_stay_over_restarts(tmp_path: Path) -> None:
    store = rolled_back(tmp_path)
    assert (store.models, store.durable_state().models, store.has_card(stored.CARD.ref.digest)) == ((), (), False)
    store.raise_floor(2)
    store.close()
    store = DeviceStore(tmp_path)
    other = stored.fetched(store, make_publishable(replace(CARD, name="other").encode()))
    stored.rejects_step(store, lambda: store.install_card(other, Policy()))
    assert store.floor == 2
    store.close()


def test_step_is_measured_from_the_discarded_model_once_its_card_is_understood(tmp_path: Path) -> None:
    store = rolled_back(tmp_path)
    store.install_card(stored.fetched(store, stored.CARD), Policy())
    file = stored.step_of(MODEL.data, 1, 0.5)[0]
    stored.fetched(store, make_publishable(file))
    stored.rejects_step(store, lambda: store.install(stored.manifest(2, file), policy=Policy(largest_step=0.4)))
    store.install(stored.manifest(2, file), policy=Policy(largest_step=0.6))
    assert [each.version for each in store.models] == [2, 1]
    store.close()


def test_unknown_release_stays_for_applications_and_keeps_older_decisions_out(tmp_path: Path) -> None:
    store, directory = DeviceStore(tmp_path), ReleaseDirectory(tmp_path / "release")
    model = stored.with_version_one(store)
    about = {"version": 2, "suffix": ".tflite", "sha256": model.sha256.hex()}
    store.raise_floor(2, decided=20)
    released = directory.put(store.model_path(model), with_limit(CARD.encode()), about)
    directory.discard_corrupt()
    assert (directory.current(), released.card.exists(), released.model.exists()) == (None, True, True)

    def is_chosen(decided: int) -> bool:
        release = Release(version=1, sha256=model.sha256, card=stored.CARD.ref, file=stored.CARD.ref, decided=decided)
        return (
            choose_release((release,), store, directory, device="d-1", site="north", labels={}, reuse=True) is not None
        )

    assert (is_chosen(10), is_chosen(30)) == (False, True)
    store.close()


def test_unknown_answer_is_discarded(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    store, encode = DeviceStore(tmp_path), codec.encode
    with monkeypatch.context() as newer:
        newer.setattr(codec, "encode", lambda value: with_limit(encode(value)))
        stored.put(store, 1)
    store.close()
    store = DeviceStore(tmp_path)
    assert (store.durable_state().answer, list((tmp_path / "answers").iterdir())) == (None, [])
    store.close()


def make_unknown(path: Path) -> None:
    if path.name == "record":
        record = MirroredFile(path)
        record.write(with_limit(record.read() or b""))
    else:
        path.write_bytes(add_checksum(with_limit(strip_checksum(path.read_bytes()) or b"")))


@pytest.mark.parametrize("name", ["record", "ledger"])
def test_unknown_floor_or_ledger_is_named_and_stays_on_disk(tmp_path: Path, name: str) -> None:
    store, path = DeviceStore(tmp_path), tmp_path / name
    store.debit("fleet", PrivacySpending(participations=1))
    store.close()
    make_unknown(path)
    before = path.read_bytes()
    with pytest.raises(UnreadableStateError, match=rf"{name}: .* too old to understand \w+\.limit. Upgrade"):
        DeviceStore(tmp_path)
    assert path.read_bytes() == before


@pytest.mark.slow
def test_device_says_why_it_cannot_read_its_state_and_returns_once_it_can(site: Site) -> None:
    state = site.directory / "state"
    store = DeviceStore(state)
    store.debit("fleet", PrivacySpending(participations=1))
    store.close()
    (state / "trust.bin").write_bytes(add_checksum(codec.encode(TrustSet(site.device.root).checkpoint())))
    intact = {path: path.read_bytes() for path in state.iterdir() if path.is_file()}
    fields = {"ledger": "_LedgerFile.limit", "record": "_Record.limit", "trust.bin": "TrustCheckpoint.limit"}
    for name in fields:
        make_unknown(state / name)
    site.publish_model()
    site.next_plan()
    process = site.process()

    def wait_for_presence(problem: str, unknown: str) -> None:
        def is_shown() -> bool:
            found = site.gateway.presence.get("d-1")
            return found is not None and (found.problem, found.too_old) == (problem, unknown)

        site.gateway.wait(is_shown)

    for name, unknown in fields.items():
        wait_for_presence("too_old", unknown)
        site.wait_status(lambda status, unknown=unknown: unknown in status["not_ready_reason"])  # type: ignore[misc]
        for path in state.glob(f"{name}*"):
            write_atomic(path, b"rubbish" if name == "trust.bin" else intact[path])
    wait_for_presence("state_unreadable", "")
    site.wait_status(lambda status: "Delete it" in status["not_ready_reason"])
    assert run("status", "--healthy", "--config", site.directory / "device.toml") == 1
    assert run("status", "--config", site.directory / "device.toml") == 0
    assert (site.gateway.updates, (state / "trust.bin").read_bytes()) == ([], b"rubbish")
    (state / "trust.bin").unlink()
    site.update()
    assert "too old to understand _Record.limit" in end(process, signal.SIGTERM)
    assert process.returncode == 0


@pytest.mark.slow
def test_waiting_device_reports_in_each_task_keeps_its_history_and_stops_cleanly(site: Site) -> None:
    state = site.directory / "state"
    state.mkdir()
    (state / "ledger").write_bytes(b"rubbish")
    (state / "status.json").write_text('{"rounds": [{"round": 7}], "not_ready_reason": ""}')
    process = site.process('[data]\npath = "data.npz"\n[tasks.arm.data]\npath = "data.npz"')
    assert site.wait_status(lambda status: "ledger is corrupt" in status["not_ready_reason"])["rounds"] == [
        {"round": 7}
    ]
    site.gateway.wait(lambda: (state / "tasks/arm/status.json").exists())
    end(process, signal.SIGTERM)
    assert process.returncode == 0
    assert "ledger is corrupt" in (state / "tasks/arm/status.json").read_text()


@pytest.mark.long
def test_device_with_an_unknown_released_card_is_too_old_but_trains(site: Site) -> None:
    sha256, manifest = hashlib.sha256(MODEL.data).digest(), site.manifest
    release = Release(version=1, sha256=sha256, card=NEWER_CARD.ref, file=manifest.full, decided=1)
    site.gateway.publish_model(replace(manifest, releases=(release,)), (*site.blobs, NEWER_CARD))
    site.thread()
    site.wait_status(lambda status: "ModelCard.limit" in status["not_ready_reason"])
    site.gateway.wait(lambda: site.gateway.presence["d-1"].too_old == "ModelCard.limit")
    site.next_plan()
    site.update()
    site.gateway.publish_model(replace(manifest, releases=(replace(release, card=manifest.card, decided=2),)), ())
    site.gateway.wait(lambda: not site.gateway.presence["d-1"].too_old)


@pytest.mark.long
@pytest.mark.parametrize("is_corrupt", [False, True], ids=["unknown field", "corrupt"])
def test_device_with_an_unreadable_revocation_list_sends_no_update_until_it_is_replaced(
    site: Site, is_corrupt: bool
) -> None:
    path, topic = site.directory / "state/revoked", site.gateway.topics.broadcast(Broadcast.REVOKED_SHORT)
    newer = signed_with_limit(site.fleet.revocations(3, ()), site.fleet.signer("authority", Role.AUTHORITY, "_"))
    content = newer[:40] if is_corrupt else newer
    path.parent.mkdir()
    path.write_bytes(content)
    site.publish_model()
    site.next_plan()
    site.thread()
    status = site.wait_status(lambda status: status["rejected"].keys() & {"stale_trust", "unknown_version"})
    assert "revocation list cannot be read" in status["not_ready_reason"]
    if not is_corrupt:
        site.gateway.wait(lambda: site.gateway.presence["d-1"].too_old == "Revocations.limit")
        site.gateway.publish(topic, short_list(site.fleet.revocations(2, ())))
        site.wait_status(lambda status: status["rejected"].get("replayed"))
    assert (site.gateway.updates, site.status["model_version"], path.read_bytes()) == ([], 0, content)
    site.gateway.publish(topic, short_list(site.fleet.revocations(4, ())))
    site.wait_status(lambda status: status["model_version"] == 1 and not status["not_ready_reason"])
    site.next_plan()
    site.update()
