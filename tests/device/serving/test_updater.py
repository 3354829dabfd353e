"""Applications use what the fleet has released, while the device trains from the latest version."""

from __future__ import annotations

import dataclasses
from typing import Any

from fleetfed_testing.device_site import CARD, MODEL, Site, digest, next_version
from fleetfed_testing.small_models import manifest_of

from fleetfed.shared.errors import RejectReason
from fleetfed.shared.wire.messages import Manifest, Release
from tests.device.serving.releases import release_of


def released(site: Site) -> bytes:
    return (site.directory / "state/release/model.tflite").read_bytes()


def publish(site: Site, manifest: Manifest, *releases: Release, blobs: tuple[Any, ...] = ()) -> None:
    site.gateway.publish_model(dataclasses.replace(manifest, releases=releases), blobs)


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

    # Somebody sends the manifest again that named version 2.
    stop()
    site.thread()
    publish(site, latest, second)
    publish(site, latest, dataclasses.replace(first, decided=4))
    site.wait_status(lambda s: s["release"]["version"] == 1)
    assert released(site) == MODEL.data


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


def test_release_file_with_a_mismatched_hash_is_rejected(site: Site) -> None:
    wrong = dataclasses.replace(release_of(site.manifest, decided=1), version=5, sha256=bytes(32))
    publish(site, site.manifest, wrong, blobs=site.blobs)
    site.thread()
    status = site.wait_status(lambda s: s["rejected"])
    assert status["rejected"] == {RejectReason.BODY_MISMATCH: 1}
    assert not (site.directory / "state/release/model.tflite").exists()


def test_the_status_names_the_release_after_a_restart_without_a_broker(site: Site) -> None:
    stop = site.thread()
    publish(site, site.manifest, release_of(site.manifest, decided=1), blobs=site.blobs)
    site.wait_status(lambda s: s["release"]["version"] == 1)
    stop()
    site.broker.stop()
    process = site.process()
    assert site.wait_status(lambda s: s["pid"] == process.pid)["release"]["version"] == 1


def test_applications_keep_their_model_if_the_fleet_offers_no_release(site: Site) -> None:
    site.thread()
    publish(site, site.manifest, release_of(site.manifest, decided=1), blobs=site.blobs)
    site.wait_status(lambda s: s["release"]["version"] == 1)
    latest, blobs, _ = next_version(site, 0.01)
    publish(site, latest, blobs=blobs)
    site.wait_status(lambda s: s["model_version"] == 2)
    site.next_plan()
    assert released(site) == MODEL.data
