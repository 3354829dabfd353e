"""A hostile coordinator sends a real device model files that crash the runtime."""

from __future__ import annotations

from dataclasses import replace

import pytest
from fleetfed_testing.device_site import CARD, MODEL, Site, digest
from fleetfed_testing.hostile_models import crashing
from fleetfed_testing.small_models import manifest_of

from fleetfed.device import config, worker
from fleetfed.device.training.supervisor import TrainerProcess
from fleetfed.models import zoo
from fleetfed.models.builder import BuiltModel
from fleetfed.shared.wire.messages import DeclineReason, MemberState, Optimizer, Release, Training

BAD = crashing(MODEL)


def publish(site: Site, model: BuiltModel, version: int) -> None:
    site.manifest, site.blobs = manifest_of(model.data, model.card, version=version, sha256=digest(model.data))
    site.publish_model()


@pytest.mark.long
@pytest.mark.parametrize("as_release", [False, True])
def test_another_graph_under_a_known_card_is_rejected(site: Site, as_release: bool) -> None:
    site.thread()
    site.publish_model()
    site.wait_status(lambda s: s["release"]["version"] == 1)
    manifest, blobs = manifest_of(BAD.data, CARD, version=2, sha256=digest(BAD.data))
    if as_release:
        release = Release(version=2, sha256=manifest.sha256, card=manifest.card, file=manifest.full, decided=1)
        manifest = replace(site.manifest, releases=(release,))
    site.gateway.publish_model(manifest, (*site.blobs, *blobs))
    status = site.wait_status(lambda s: s["rejected"].get("wrong_model"))
    assert (status["model_version"], status["release"]["version"]) == (1, 1)


@pytest.mark.slow
@pytest.mark.smoke
@pytest.mark.parametrize("plan_first", [False, True])
def test_a_file_that_crashes_costs_one_round_at_most_and_never_reaches_applications(
    site: Site, plan_first: bool
) -> None:
    gateway, adam = site.gateway, Training(optimizer=Optimizer.ADAM, learning_rate=0.001)
    site.thread(trainer=TrainerProcess(config.load(site.settings()), site.directory))
    site.publish_model()
    site.wait_status(lambda s: s["release"]["version"] == 1)
    if plan_first:
        site.manifest = manifest_of(BAD.data, BAD.card, version=2, sha256=digest(BAD.data))[0]
        site.next_plan(training=adam)
    publish(site, BAD, 2)
    assert site.wait_status(lambda s: s["release"]["held_back"] == "model_crashes")["release"]["version"] == 1
    gateway.wait(lambda: len(gateway.declines) == plan_first)
    for number in range(1, worker.MAX_CONSECUTIVE_FAILURES + 1):
        site.next_plan(training=adam)
        gateway.wait(lambda: len(gateway.declines) == plan_first + number)  # noqa: B023 - called at once
    reasons = [DeclineReason.TRAINING_CRASHED] * plan_first + [DeclineReason.NO_MODEL] * worker.MAX_CONSECUTIVE_FAILURES
    assert [decline.reason for _, decline in gateway.declines] == reasons
    assert gateway.presence["d-1"].state is MemberState.READY

    publish(site, zoo.load("digits", seed=2), 3)
    site.next_plan(training=adam)
    site.update()
