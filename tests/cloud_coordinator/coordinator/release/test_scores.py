"""Covers the gate's scores: balanced, of the files that applications get, and beside the original's."""

from __future__ import annotations

from dataclasses import replace

import numpy as np
import pytest
from fleetfed_testing import coordinator_harness
from fleetfed_testing.deployed import DIGITS_INT8, changed, digits, imported, run_as_application
from fleetfed_testing.small_models import with_output, write_model

from fleetfed.cloud_coordinator.coordinator.training.evaluate import Evaluator, validate, validate_original
from fleetfed.shared.aggregate.meta import Comparison
from fleetfed.shared.data.config import DataConfig
from fleetfed.shared.model.card import ModelCard, Task
from fleetfed.shared.model.ordinary.write_back import write_back
from fleetfed.shared.model.table import write_weights
from fleetfed.shared.wire.analytics import AnalyticsQuery
from fleetfed.shared.wire.messages import Command
from fleetfed.shared.wire.metric import Metric
from fleetfed.shared.wire.topics import Verb
from tests.cloud_coordinator.coordinator.releasing import named
from tests.cloud_coordinator.coordinator.round.test_guard import judged_by
from tests.cloud_coordinator.coordinator.training import test_votes


@pytest.fixture(scope="module")
def built():
    return imported(DIGITS_INT8.read_bytes())


@pytest.fixture
async def fleet(tmp_path):
    made = test_votes.Fleet(tmp_path, 1, no_model=True, stop_at_divergence=False)
    yield made
    await made.world.close()


async def begin(fleet, path):
    world, (site,) = fleet.world, fleet.sites
    await world.hear(site.name, Verb.STATE, site.presence())
    await world.hear(site.name, Verb.DEVICE_COUNT, site.device_count(now=world.clock.now))
    await world.hear(site.name, Verb.DEVICES, site.listed(now=world.clock.now))
    assert (await world.publish(path)).error == ""
    await world.pass_time(1_000)


def write_tagger(directory, *, has_weights):
    path = write_model(directory / "tagger")
    card = with_output(ModelCard.decode(path.with_suffix(".card").read_bytes()), task=Task.MULTI_LABEL)
    path.with_suffix(".card").write_bytes(card.encode())
    if not has_weights:
        write_weights(file := bytearray(path.read_bytes()), card.table, np.zeros(card.parameters, np.float32))
        path.write_bytes(file)
    return path


@pytest.fixture
def import_path(tmp_path, built, monkeypatch):
    monkeypatch.setattr(coordinator_harness, "small_model", lambda: (built.data, built.card))
    tensors = len(built.card.tensors)
    monkeypatch.setattr(
        test_votes, "HONEST", replace(test_votes.HONEST, clipped=(0,) * tensors, log2_rms=(-8.0,) * tensors)
    )
    (tmp_path / "digits.card").write_bytes(built.card.encode())
    (tmp_path / "digits.tflite").write_bytes(built.data)
    return tmp_path / "digits.tflite"


@pytest.mark.long
async def test_a_tagger_gets_its_first_release_only_once_it_beats_silence(fleet, tmp_path):
    await begin(fleet, write_tagger(tmp_path, has_weights=False))
    assert fleet.world.plan()[0].analytics == AnalyticsQuery(chance=True)
    await fleet.rounds(3, holdout_score=0.99, comparison=Comparison(examples=10, candidate=0.5, release=0.5))
    assert named(fleet.world) == []
    assert "its balanced_accuracy of 0.5 is about that of guessing" in await fleet.warnings()
    await fleet.rounds(1, holdout_score=0.98, comparison=Comparison(examples=10, candidate=0.75, release=0.5))
    (row,) = (await fleet.world.ask(Command.RELEASE_LIST)).result["releases"]
    assert (row["version"], row["metric"], row["score"]) == (4, "holdout_balanced_accuracy", 0.75)


@pytest.mark.long
async def test_a_taggers_first_release_waits_if_the_devices_send_no_balanced_score(fleet, tmp_path):
    await begin(fleet, write_tagger(tmp_path, has_weights=False))
    await fleet.rounds(3, holdout_score=0.99)
    assert named(fleet.world) == []
    assert "the devices sent no balanced accuracy" in await fleet.warnings()


async def test_a_tagger_is_compared_by_its_balanced_score(fleet, tmp_path):
    await begin(fleet, write_tagger(tmp_path, has_weights=True))
    assert fleet.world.plan()[0].compare.metric is Metric.BALANCED_ACCURACY


@pytest.mark.long
async def test_a_release_of_an_import_is_listed_beside_its_original(fleet, import_path):
    await begin(fleet, import_path)
    await fleet.rounds(2, comparison=Comparison(examples=10, candidate=0.875, release=0.75, original=0.5))
    await fleet.world.restart()
    row = (await fleet.world.ask(Command.RELEASE_LIST)).result["releases"][0]
    assert (row["version"], row["score"], row["comparison"].get("original")) == (2, 0.875, 0.5)
    assert (await fleet.world.ask(Command.ROUND_LIST)).result["rounds"][0]["comparison"].get("original") == 0.5
    # After a downgrade, the previous release reads the stored comparison, and expects this score beside it.
    assert "original" not in fleet.world.coordinator.history[-1].report["comparison"]


async def test_the_validation_set_scores_the_written_back_file_and_the_original(fleet, import_path, built):
    x, y = digits(0, 300, shift=1)
    evaluator = Evaluator(DataConfig(), arrays=(x, y), as_served=True)
    file = changed(built, lambda weights: weights * np.random.default_rng(1).normal(1, 0.4, weights.size).astype("f4"))
    accuracy, original = (
        np.mean(run_as_application(each, x).argmax(1) == y)
        for each in (write_back(file, built.card).data, DIGITS_INT8.read_bytes())
    )
    assert validate(evaluator, file, built.card).values["accuracy"] == pytest.approx(accuracy)
    original_scores = validate_original(evaluator, file, built.card)
    assert original_scores["accuracy"] == pytest.approx(original)

    judged_by(fleet.world, evaluator)
    await begin(fleet, import_path)
    await fleet.rounds(1)
    listed = (await fleet.world.ask(Command.RELEASE_LIST)).result
    comparison = [*listed["rejected"], *listed["releases"]][0]["comparison"]
    assert comparison["original"] == comparison["release"] == original_scores["balanced_accuracy"]
