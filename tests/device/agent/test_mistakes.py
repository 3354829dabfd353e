"""Covers a whole device that stops at a mistake in its data, says why, and resumes by itself."""

from __future__ import annotations

import threading
from dataclasses import replace

import numpy as np
import pytest
from fleetfed_testing.device_site import Site, digest
from fleetfed_testing.linear_models import class_examples, classifier
from fleetfed_testing.small_models import manifest_of, plan_for

from fleetfed.device import worker
from fleetfed.shared.wire.messages import MemberState
from tests.device.agent.test_executor import noisy_plan
from tests.device.command import run
from tests.device.serving.releases import release_of

MODEL = classifier()
X, Y = class_examples()
SWAPPED = np.array([0, 3, 2, 1, 4])[Y]
DATA = '[data]\npath = "data.npz"\n'
FLOOR = '[policy]\nmodes = ["plain"]\n[policy.privacy]\nmax_epsilon = 100.0\nmechanisms = ["coordinator"]'

pytestmark = pytest.mark.long


@pytest.fixture(autouse=True)
def quick_retries(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(worker, "RETRY_SECONDS", 0.05)


def write(site: Site, x, y) -> None:
    np.savez(site.directory / "new.npz", x=x, y=y)
    (site.directory / "new.npz").replace(site.directory / "data.npz")


def release(site: Site, version: int, file: bytes, **decided) -> None:
    site.manifest, blobs = manifest_of(file, MODEL.card, version=version, sha256=digest(file))
    releases = (release_of(site.manifest, decided=version, may_judge=True, **decided),)
    site.gateway.publish_model(replace(site.manifest, releases=releases), blobs)
    site.wait_status(lambda status: status["release"]["version"] == version)


def start(site: Site, text: str = DATA):
    """Start a device with correct data, and give it its first release."""
    write(site, X, Y)
    stop = site.thread(text=text)
    release(site, 1, MODEL.data)
    return stop


def plan(site: Site, **changes) -> None:
    site.gateway.publish_plan(plan_for(MODEL.card, site.manifest, round_=next(site.rounds), **changes))


def wait_for_problem(site: Site, problem: str) -> None:
    site.gateway.wait(lambda: site.gateway.presence["d-1"].problem == problem)


@pytest.mark.parametrize(
    ("x", "y", "problem", "correction", "way_out"),
    [
        (X, SWAPPED, "data_wrong_labels", "the labels 1 and 3", "--allow-low-score"),
        (X * 10, Y, "data_wrong_unit", "all values are divided by about 10", "`trusted = true`"),
    ],
    ids=["labels", "unit"],
)
def test_mistake_stops_the_device_until_it_is_corrected(site: Site, x, y, problem, correction, way_out, capsys) -> None:
    start(site)
    write(site, x, y)
    plan(site)
    wait_for_problem(site, problem)
    assert site.gateway.presence["d-1"].state is MemberState.NOT_READY
    said = site.wait_status(lambda status: status["not_ready"])["not_ready"]
    assert correction in said
    assert way_out in said
    assert run("check", "--config", site.directory / "device.toml") == 2
    assert correction in capsys.readouterr().err
    assert (site.gateway.updates, site.gateway.declines) == ([], [])
    write(site, X, Y)
    site.update()
    wait_for_problem(site, "")


def test_restarted_device_finds_the_mistake_before_any_round_unless_its_data_is_trusted(site: Site) -> None:
    start(site)()
    write(site, X, SWAPPED)
    stop = site.thread(text=DATA)
    wait_for_problem(site, "data_wrong_labels")
    stop()
    site.thread(text=DATA + "trusted = true")
    plan(site)
    site.update()


def test_restarted_device_reports_its_wrong_unit_until_the_data_has_passed_the_check(site: Site, monkeypatch) -> None:
    start(site)()
    write(site, X * 10, Y)
    stop = site.thread(text=DATA)
    wait_for_problem(site, "data_wrong_unit")
    stop()
    write(site, X, Y)
    may_check, run_on = threading.Event(), worker.run_on
    monkeypatch.setattr(worker, "run_on", lambda *arguments: may_check.wait() and run_on(*arguments))
    site.thread(text=DATA)
    site.gateway.wait(lambda: site.gateway.presence["d-1"].state is not MemberState.DISCONNECTED)
    problem = site.gateway.presence["d-1"].problem
    may_check.set()
    assert problem == "data_wrong_unit"
    wait_for_problem(site, "")


def test_allowed_low_score_answers_for_the_labels_while_it_lasts_but_not_for_the_unit(site: Site, monkeypatch) -> None:
    def announce(is_allowed: bool) -> None:
        releases = (release_of(site.manifest, decided=1, may_judge=True),)
        site.gateway.publish_model(replace(site.manifest, releases=releases, allow_low_score=is_allowed), ())

    monkeypatch.setattr(worker, "RETRY_SECONDS", 3600.0)
    start(site)()
    write(site, X, SWAPPED)
    site.thread(text=DATA)
    wait_for_problem(site, "data_wrong_labels")
    announce(True)
    wait_for_problem(site, "")
    assert run("check", "--config", site.directory / "device.toml") == 0
    announce(False)
    wait_for_problem(site, "data_wrong_labels")
    write(site, X * 10, Y)
    announce(True)
    wait_for_problem(site, "data_wrong_unit")


def test_rollback_to_an_unchecked_file_ends_the_check(site: Site) -> None:
    start(site)
    write(site, X, SWAPPED)
    plan(site)
    wait_for_problem(site, "data_wrong_labels")
    release(site, 2, classifier(sharpness=3).data, rollback=2)
    wait_for_problem(site, "")


@pytest.mark.parametrize("policy", ["", FLOOR], ids=["a DP plan", "a privacy floor"])
def test_device_that_may_disclose_only_its_participation_is_not_checked(site: Site, policy: str) -> None:
    start(site, DATA + policy)
    write(site, X, SWAPPED)
    private = noisy_plan()
    private["quantization"] = replace(private["quantization"], clips=(0.05,) * len(MODEL.card.tensors))
    plan(site, **private)
    site.update()
    assert not site.gateway.presence["d-1"].problem


def test_a_rollback_reaches_a_device_that_refuses_the_latest_model_for_its_size(site: Site) -> None:
    start(site)
    first, too_large = site.manifest, 65 << 20
    release(site, 2, MODEL.data)
    latest = replace(first, version=3, size=too_large, full=replace(first.full, raw_size=too_large))
    site.gateway.publish_model(replace(latest, releases=(release_of(first, decided=3),)), ())
    assert site.wait_status(lambda status: status["release"]["version"] == 1)["refused_model_bytes"] == too_large
