"""Covers which release a device scores for a plan, and how it gets the file."""

from __future__ import annotations

from dataclasses import replace
from typing import Any

import pytest
from fleetfed_testing.device_site import CARD, Site, digest
from fleetfed_testing.small_models import manifest_of

from fleetfed.models import zoo
from fleetfed.shared.wire.analytics import AnalyticsQuery, ComparisonQuery
from fleetfed.shared.wire.blobs import Publishable
from fleetfed.shared.wire.messages import Manifest, Release
from fleetfed.shared.wire.metric import Metric
from tests.device.serving.releases import release_of
from tests.device.serving.test_updater import publish


def version(number: int) -> tuple[Manifest, tuple[Publishable, ...]]:
    file = zoo.load("digits", seed=number).data
    return manifest_of(file, CARD, version=number, sha256=digest(file))


def advance(site: Site, number: int, *releases: Release) -> None:
    """Publish a version that is also a canary release for the device, and wait until the device has it."""
    site.manifest, blobs = version(number)
    publish(site, site.manifest, canary(site), *releases, blobs=blobs)
    site.wait_status(lambda status: status["model_version"] == number)


def canary(site: Site) -> Release:
    return release_of(site.manifest, decided=site.manifest.version, sites=(site.device.certificate.site,))


def ask(site: Site, release: Release) -> Any:
    compare = ComparisonQuery(version=release.version, sha256=release.sha256, metric=Metric.ACCURACY)
    return site.next_plan(analytics=AnalyticsQuery(compare=compare))[0]


def wait_until_waiting(site: Site) -> None:
    site.gateway.wait(lambda: site.runtime._executor.machine.awaits_release)
    assert not site.gateway.updates


def wait_until_declined(site: Site, detail: str) -> None:
    assert detail in str(site.gateway.wait(lambda: site.gateway.declines))
    assert not site.gateway.updates


@pytest.mark.long
def test_canary_device_keeps_the_active_release_over_versions_and_a_restart(site: Site) -> None:
    stop = site.thread()
    advance(site, 2)
    # Nobody publishes this object, so the device cannot download the release.
    active = replace(release_of(site.manifest, decided=1), file=version(9)[0].full)
    advance(site, 3, active)
    advance(site, 4, active)
    stop()
    site.thread()
    ask(site, active)
    site.update()


@pytest.mark.long
def test_plan_waits_for_the_manifest_and_then_for_the_file_of_its_release(site: Site) -> None:
    active = release_of(site.manifest, decided=1)
    site.thread()
    advance(site, 2)
    ask(site, active)
    wait_until_waiting(site)
    publish(site, site.manifest, canary(site), active)
    site.gateway.wait(lambda: site.runtime._sync.is_fetching)
    wait_until_waiting(site)
    publish(site, site.manifest, canary(site), active, blobs=site.blobs)
    site.update()


@pytest.mark.long
def test_plan_that_names_a_canary_waits_and_is_declined_after_a_later_decision(site: Site) -> None:
    active = release_of(site.manifest, decided=1)
    site.thread()
    advance(site, 2, active)
    plan = ask(site, canary(site))
    wait_until_waiting(site)
    publish(site, site.manifest, replace(active, decided=plan.opened + 1))
    wait_until_declined(site, "not the active release")


@pytest.mark.long
def test_plan_is_declined_if_the_download_of_its_release_is_corrupt(site: Site) -> None:
    corrupt = replace(release_of(site.manifest, decided=1), sha256=bytes(32))
    site.publish_model()
    site.thread()
    advance(site, 2, corrupt)
    ask(site, corrupt)
    wait_until_declined(site, "is corrupt")
