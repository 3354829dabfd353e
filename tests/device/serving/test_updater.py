"""Applications use what the fleet has released, while the device trains from the latest version."""

from __future__ import annotations

import dataclasses
import json
import threading
from typing import Any

import pytest
from fleetfed_testing.device_site import CARD, MODEL, Site, digest, next_version
from fleetfed_testing.small_models import manifest_of
from fleetfed_testing.waiting import PATIENCE

from fleetfed.device.serving import release
from fleetfed.device.storage.ledger import PrivacySpending
from fleetfed.device.storage.store import DeviceStore
from fleetfed.shared.errors import RejectReason
from fleetfed.shared.wire import codec
from fleetfed.shared.wire.messages import Manifest, Presence, Release
from tests.device.serving.releases import release_of


def released(site: Site) -> bytes:
    return (site.directory / "state/release/model.tflite").read_bytes()


def publish(site: Site, manifest: Manifest, *releases: Release, blobs: tuple[Any, ...] = ()) -> None:
    site.gateway.publish_model(dataclasses.replace(manifest, releases=releases), blobs)


def wait_received(site: Site, version: int) -> None:
    site.gateway.wait(lambda: "d-1" in site.gateway.presence and site.gateway.presence["d-1"].release == version)


@pytest.mark.long
def test_applications_use_the_release_while_training_uses_the_latest_version(site: Site) -> None:
    first = release_of(site.manifest, decided=1)
    stop = site.thread()
    publish(site, site.manifest, first, blobs=site.blobs)
    site.wait_status(lambda s: s["release"]["version"] == 1)

    # The objects of version 2 are published without its whole file: nothing but the patch may be fetched.
    latest, (card, _, patch), file = next_version(site, 0.01)
    publish(site, latest, first, blobs=(card, patch))
    site.wait_status(lambda s: s["model_version"] == 2)
    site.next_plan()
    assert released(site) == MODEL.data

    second = release_of(latest, decided=2)
    publish(site, latest, second)
    site.wait_status(lambda s: s["release"]["version"] == 2)
    assert released(site) == file

    publish(site, latest, dataclasses.replace(first, decided=3))
    site.wait_status(lambda s: s["release"]["version"] == 1)
    assert released(site) == MODEL.data

    wait_received(site, 1)

    # Somebody sends the manifest again that named version 2.
    stop()
    site.thread()
    publish(site, latest, second)
    publish(site, latest, dataclasses.replace(first, decided=4))
    site.wait_status(lambda s: s["release"]["version"] == 1)
    assert released(site) == MODEL.data


@pytest.mark.long
def test_canary_release_for_the_devices_labels_reaches_its_applications(site: Site) -> None:
    latest, _, file = next_version(site, 0.01)
    whole, blobs = manifest_of(file, CARD, version=2, sha256=latest.sha256)
    canary = release_of(whole, decided=2, labels={"class": "pi5"})
    publish(site, whole, canary, release_of(site.manifest, decided=1), blobs=(*blobs, *site.blobs))
    site.thread(text='[data]\npath = "data.npz"\n[labels]\nclass = "pi5"')
    site.wait_status(lambda s: s["release"]["version"])
    assert released(site) == file


@pytest.mark.long
def test_release_records_the_coordinator_key_that_signed_it(site: Site) -> None:
    """Otherwise the device could not tell a new key's first release, which must replace a thief's version."""
    publish(site, site.manifest, release_of(site.manifest, decided=1), blobs=site.blobs)
    site.thread()
    site.wait_status(lambda s: s["release"]["version"] == 1)
    about = json.loads((site.directory / "state/release/model.json").read_text())
    assert about["signer"] == site.fleet.coordinator.certificate.key_id.hex()


@pytest.mark.long
def test_a_device_fetches_a_release_that_it_has_missed(site: Site) -> None:
    """It comes to the fleet when version 2 is the latest."""
    latest, _, file = next_version(site, 0.01)
    whole, whole_blobs = manifest_of(file, CARD, version=2, sha256=latest.sha256)
    publish(site, whole, release_of(site.manifest, decided=1), blobs=(*whole_blobs, *site.blobs))
    site.thread()
    status = site.wait_status(lambda s: s["release"]["version"] == 1)
    assert status["model_version"] == 2
    assert status["rejected"] == {}
    assert released(site) == MODEL.data


@pytest.mark.long
def test_rolled_back_release_does_not_block_the_next_release(site: Site) -> None:
    """The file of the first one never arrives."""
    gone, _, _ = next_version(site, 0.01)
    _, _, file = next_version(site, 0.02)
    latest, blobs = manifest_of(file, CARD, version=3, sha256=digest(file))
    publish(site, latest, release_of(gone, decided=1), blobs=blobs)
    site.thread()
    site.wait_status(lambda s: s["model_version"] == 3)
    publish(site, latest, release_of(site.manifest, decided=2), blobs=site.blobs)
    site.wait_status(lambda s: s["release"]["version"] == 1)
    assert released(site) == MODEL.data


@pytest.mark.long
def test_release_file_with_a_mismatched_hash_is_rejected(site: Site) -> None:
    wrong = dataclasses.replace(release_of(site.manifest, decided=1), version=5, sha256=bytes(32))
    publish(site, site.manifest, wrong, blobs=site.blobs)
    site.thread()
    status = site.wait_status(lambda s: s["rejected"])
    assert status["rejected"] == {RejectReason.BODY_MISMATCH: 1}
    assert not (site.directory / "state/release/model.tflite").exists()


@pytest.mark.long
def test_the_status_names_the_release_after_a_restart_without_a_broker(site: Site) -> None:
    stop = site.thread()
    publish(site, site.manifest, release_of(site.manifest, decided=1), blobs=site.blobs)
    site.wait_status(lambda s: s["release"]["version"] == 1)
    stop()
    site.broker.stop()
    process = site.process()
    assert site.wait_status(lambda s: s["pid"] == process.pid)["release"]["version"] == 1


@pytest.mark.long
def test_applications_keep_their_model_if_the_fleet_offers_no_release(site: Site) -> None:
    site.thread()
    publish(site, site.manifest, release_of(site.manifest, decided=1), blobs=site.blobs)
    site.wait_status(lambda s: s["release"]["version"] == 1)
    latest, blobs, _ = next_version(site, 0.01)
    publish(site, latest, blobs=blobs)
    site.wait_status(lambda s: s["model_version"] == 2)
    site.next_plan()
    assert released(site) == MODEL.data


@pytest.mark.long
@pytest.mark.parametrize("holds_back", [False, True])
def test_the_received_release_does_not_reveal_a_holdback(
    site: Site, monkeypatch: pytest.MonkeyPatch, holds_back: bool
) -> None:
    store = DeviceStore(site.directory / "state")
    store.debit(site.device.certificate.fleet, PrivacySpending(participations=1, most=5))
    store.close()
    first = release_of(site.manifest, decided=1)
    stop = site.thread()
    publish(site, site.manifest, first, blobs=site.blobs)
    site.wait_status(lambda s: s["release"]["version"] == 1)

    # The report comes before the check, and nothing follows the check.
    may_check = threading.Event()
    monkeypatch.setattr(release, "check_file", lambda *_: may_check.wait(2 * PATIENCE))
    latest, blobs, _ = next_version(site, 1e15 if holds_back else 0.01)
    publish(site, latest, release_of(latest, decided=2), blobs=blobs)
    wait_received(site, 2)
    before = site.runtime._presence.content()
    reports: list[None] = []
    monkeypatch.setattr(site.runtime._telemetry, "report_soon", lambda: reports.append(None))
    may_check.set()
    site.wait_status(lambda s: s["release"]["held_back"] if holds_back else s["release"]["version"] == 2)
    assert site.runtime._presence.content() == before
    assert not reports

    # After a restart, no manifest names the release.
    stop()
    publish(site, latest)
    session = site.gateway.presence["d-1"].session
    site.thread()
    site.gateway.wait(lambda: site.gateway.presence["d-1"].session != session)
    assert site.gateway.presence["d-1"].release == 2

    # A replayed decision is ignored and not reported, whichever version the device uses.
    publish(site, latest, first)
    site.next_plan()
    site.gateway.wait(lambda: site.gateway.updates or site.gateway.declines)
    assert site.runtime._presence.release == 2
    publish(site, latest, dataclasses.replace(first, decided=3))
    wait_received(site, 1)
    assert codec.decode(Presence, site.runtime._presence.will(), limit=1000).release == 0
