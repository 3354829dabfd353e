"""Covers an object detector's weight, which counts the pictures with a label, so that one device can teach."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import replace
from typing import Any

import numpy as np
import pytest
from fleetfed_testing.deployed import imported
from fleetfed_testing.object_detectors import NAMES, fomo, model, squares, yolov5

from fleetfed import Run, simulate
from fleetfed.cloud_coordinator.coordinator.config import ClipConfig
from fleetfed.cloud_coordinator.coordinator.training.clips import first_clips, has_suspect_weight
from fleetfed.cloud_coordinator.coordinator.training.sums import RoundSum
from fleetfed.device import update
from fleetfed.device.training.trainer import Trained
from fleetfed.device.training.weighting import assign_weight
from fleetfed.shared.aggregate.accumulator import PartialSum, Ring
from fleetfed.shared.aggregate.meta import Contribution
from fleetfed.shared.aggregate.robust import SUM_OUTLIER_NORM_TO_MEDIAN_RATIO
from fleetfed.shared.model.recipe import LABELED_PICTURE_WEIGHT, MIN_PACED_STEPS
from fleetfed.shared.model.table import read_weights

pytestmark = pytest.mark.filterwarnings(
    "ignore:.*classes that are not trained",
    "ignore:.*no picture has a box",
    "ignore:.*unlearn",
    "ignore:.*has learned little",
)

RED, GREEN = 0, 1
RING = Ring.of((4,), bits=16, lane_bits=32, weight_cap=1000)

Train = Callable[..., list[Trained]]


def robot(pictures: int, labeled: int = 0, label: int = RED) -> tuple[Any, Any]:
    """Return pictures that each show two red squares. The first ones have labels for both."""
    x, y = squares(pictures)
    x, y = x % 40, 0 * y
    x[:, :8, :8, RED] = x[:, 24:, 24:, RED] = 255
    y[:labeled, :2] = [[label, 0.125, 0.125, 0.25, 0.25], [label, 0.875, 0.875, 0.25, 0.25]]
    return x / np.float32(255), y


def idle_robot() -> tuple[Any, Any]:
    x, y = robot(8)
    return x * (x < 1), y


def run(start: Any, fleet: Sequence[Any], rounds: int = 1, **settings: Any) -> Run:
    start = start if isinstance(start, Run) else Run(model=start.data, card=start.card)
    return simulate(start, fleet, rounds, holdout=0, workers=1, progress=False, **settings)


def change(start: Any, result: Run) -> Any:
    return read_weights(result.model, start.card.table) - read_weights(start.data, start.card.table)


def site_sum(devices: int, weight: int, step: int) -> PartialSum:
    """Return the sum of devices with eight pictures each, which all take the same step."""
    report = Contribution(weight=weight, examples=8, training_loss=1.0, clipped=(0,), log2_rms=(-10.0,))
    words = RING.layout.pack(np.full(4, weight * step, np.int32), RING.meta.encode(report))
    total = RoundSum(RING, capacity=devices)
    for number in range(devices):
        total.add(str(number), PartialSum(RING, words, 1))
    return total.total()


@pytest.fixture
def train(monkeypatch: pytest.MonkeyPatch) -> Train:
    """Return a function that runs one round, and returns the devices' results by rising weight."""
    results: list[Trained] = []

    def record(*arguments: Any) -> Trained:
        results.append(assign_weight(*arguments))
        return results[-1]

    def one_round(start: Any, fleet: Sequence[Any], **settings: Any) -> list[Trained]:
        run(start, fleet, **settings)
        return sorted(results, key=lambda result: result.weight)

    monkeypatch.setattr(update, "assign_weight", record)
    return one_round


@pytest.mark.parametrize(("family", "classes"), [("yolo", ("red",)), ("yolov5", ("red",)), ("fomo", NAMES)])
def test_weight_counts_pictures_with_a_label(train: Train, family: str, classes: tuple[str, ...]) -> None:
    results = train(model(family, *classes), [robot(8), robot(8, labeled=3)])
    assert [result.weight for result in results] == [1, 3 * LABELED_PICTURE_WEIGHT]
    assert [result.steps for result in results] == [MIN_PACED_STEPS] * 2


def test_labels_of_a_class_that_does_not_learn_do_not_count(train: Train) -> None:
    results = train(model("yolo", "red"), [robot(8, labeled=8, label=GREEN), robot(8, labeled=1)])
    assert [result.weight for result in results] == [1, LABELED_PICTURE_WEIGHT]


def test_detections_do_not_count(train: Train) -> None:
    start = imported(yolov5(sees=[RED]), train_classes=["0"], input_range=(0, 1))
    fleet = [robot(8), robot(8, labeled=8)]
    assert Run(model=start.data, card=start.card).evaluate(fleet[1])["recall"] == 1
    assert [result.weight for result in train(start, fleet)] == [1, 8 * LABELED_PICTURE_WEIGHT]


def stored_card() -> Any:
    built = model("yolo", "red")
    return replace(built, card=replace(built.card, follows_recipe=False))


@pytest.mark.parametrize(
    "start",
    [lambda: model("ssd", "red"), lambda: model("fomo", "red"), stored_card],
    ids=["SSD", "protected FOMO", "card without a recipe"],
)
def test_other_detectors_count_all_pictures_and_train_one_epoch(train: Train, start: Callable[[], Any]) -> None:
    results = train(start(), [robot(8), robot(12, labeled=3)])
    assert [(result.weight, result.steps) for result in results] == [(8, 2), (12, 3)]


def test_rehearsal_counts_all_pictures_and_trains_one_epoch(train: Train) -> None:
    start = imported(
        fomo(sees=[RED]), input_range=(0, 1), train_classes=["0", "1", "2"], examples=squares(64)[0], rehearse=True
    )
    results = train(start, [robot(8), robot(12, labeled=3)])
    assert [result.weight for result in results] == [8, 12]
    assert all(result.seen == result.examples >= result.steps for result in results)


def test_with_dp_all_devices_weigh_the_same_and_train_one_epoch(train: Train) -> None:
    privacy = {"epsilon": 50, "participations": 1}
    results = train(model("yolo", "red"), [robot(8), robot(8, labeled=8)], privacy=privacy)
    assert [(result.weight, result.steps) for result in results] == [(1, 2), (1, 2)]


@pytest.mark.parametrize("mode", ["secure", "plain"])
@pytest.mark.parametrize("pictures", [8, 80])
@pytest.mark.long
def test_a_lone_robot_counts_in_every_round_without_a_warning(mode: str, pictures: int) -> None:
    fleet = [robot(pictures, labeled=pictures), idle_robot(), idle_robot()]
    result = run(model("yolo", "red"), fleet, 3, mode=mode)
    assert [row["contributors"] for row in result.history] == [3] * 3
    assert result.evaluate(fleet[0])["f1"] == 1


@pytest.mark.parametrize("mode", ["secure", "plain"])
@pytest.mark.long
def test_a_robot_that_follows_rounds_without_labels_is_not_clipped(mode: str) -> None:
    start = model("yolo", "red")
    idle, fleet = [idle_robot()] * 3, [robot(16, labeled=16), idle_robot(), idle_robot()]
    settings = {"mode": mode, "cooldown": 0}
    first = change(start, run(start, fleet, **settings))
    late = change(start, run(run(start, idle, 2, **settings), fleet, **settings))
    assert late @ first > 0.8 * first @ first


@pytest.mark.long
def test_a_robot_without_labels_does_not_ask_for_wider_clips() -> None:
    start = model("yolo", "red")
    early, late = (run(start, [idle_robot()] * 2, rounds).clips for rounds in (1, 3))
    assert early
    assert late
    assert max(late.clips) < 1.5 * max(early.clips)


@pytest.mark.parametrize(("weight", "is_suspect"), [(1, False), (8 * LABELED_PICTURE_WEIGHT, False), (1000, True)])
def test_only_a_weight_beyond_all_pictures_is_suspect(weight: int, is_suspect: bool) -> None:
    built = model("yolo", "red")
    state = replace(first_clips(read_weights(built.data, built.card.table), built.card, ClipConfig()), weight=5.0)
    assert has_suspect_weight(state, site_sum(3, weight, 1).meta(), built.card) is is_suspect


@pytest.mark.parametrize(("other_weight", "stands_out"), [(1, False), (LABELED_PICTURE_WEIGHT, True)])
def test_a_site_stands_out_only_among_sites_with_labels(other_weight: int, stands_out: bool) -> None:
    total = RoundSum(RING, capacity=9)
    total.add("cones", site_sum(3, LABELED_PICTURE_WEIGHT, 20))
    for name in ("hall", "yard"):
        total.add(name, site_sum(3, other_weight, 1))
    assert (total.relative_norms()["cones"] > SUM_OUTLIER_NORM_TO_MEDIAN_RATIO) is stands_out


def test_a_round_without_any_label_takes_a_small_step() -> None:
    start, idle = model("yolo", "red"), [robot(8)] * 2
    damped, full = (change(start, run(start, idle, weight_cap=cap)) for cap in (1000, 1))
    assert np.linalg.norm(full) > LABELED_PICTURE_WEIGHT / 2 * np.linalg.norm(damped) > 0
