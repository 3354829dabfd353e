"""Covers the release of an object detector on a device."""

import numpy as np
import pytest
from fleetfed_testing.deployed import changed
from fleetfed_testing.object_detectors import ALL_FAMILIES, NAMES, model, original, squares

import fleetfed
from fleetfed.device import CurrentModel
from fleetfed.device.config import PersonalConfig
from fleetfed.device.serving.release import is_far_worse
from fleetfed.sdk.run import Run
from fleetfed.shared.errors import ConfigError, HeldBack
from fleetfed.shared.model.runtime.installed import make_interpreter
from fleetfed.shared.wire.metric import Metric
from tests.device.serving.test_release import ReleaseHarness
from tests.device.serving.test_written_back import released

pytestmark = pytest.mark.filterwarnings("ignore:.*classes that are not trained")

BLUE_CORNER = np.full((32, 32, 3), 20, np.uint8)
BLUE_CORNER[:8, 24:, 2] = 255


@pytest.fixture(autouse=True)
def pictures(tmp_path) -> None:
    x, y = squares(150)
    np.savez(tmp_path / "data.npz", x=x, y=y)


def trained_device(directory, family: str) -> ReleaseHarness:
    built, device = model(family), ReleaseHarness(directory)
    data = [squares(40, seed) for seed in (1, 2)]
    run = fleetfed.simulate(
        Run(model=built.data, card=built.card), data, 4, learning_rate=0.05, workers=1, progress=False
    )
    device.offer(1, built.data, built.card)
    assert device.offer(2, run.model, built.card).version == 2
    return device


@pytest.mark.parametrize("family", ALL_FAMILIES)
@pytest.mark.long
def test_trained_release_finds_the_object_and_a_rollback_gives_the_original(tmp_path, family) -> None:
    device = trained_device(tmp_path, family)
    current = CurrentModel(device.released)
    best = current.detect(BLUE_CORNER)[0]
    assert current.classes[best["label"]] == "blue"
    assert best["box"] == pytest.approx([0.875, 0.125, 0.25, 0.25], abs=0.05)
    assert device.about["metric"]["name"] == "f1"
    with pytest.raises(ConfigError, match=r"Use detect\(\)"):
        current.classify(BLUE_CORNER)
    device.offer(1, model(family).data, model(family).card)
    assert released(device) == original(family)


@pytest.mark.long
def test_released_ssd_answers_through_its_post_processing_operator(tmp_path) -> None:
    runtime = make_interpreter(model_content=released(trained_device(tmp_path, "ssd")))
    runtime.allocate_tensors()
    runtime.set_tensor(runtime.get_input_details()[0]["index"], BLUE_CORNER[None] / np.float32(255))
    runtime.invoke()
    boxes, labels, scores, _ = (runtime.get_tensor(each["index"])[0] for each in runtime.get_output_details())
    assert (NAMES[int(labels[0])], scores[0] > 0.5) == ("blue", True)
    assert boxes[0] == pytest.approx([0, 0.75, 0.25, 1], abs=0.05)


@pytest.mark.long
@pytest.mark.parametrize("weights", [np.abs, lambda weights: -np.abs(weights)], ids=["false boxes", "no boxes"])
def test_version_with_a_far_lower_f1_is_held_back(tmp_path, weights) -> None:
    device = trained_device(tmp_path, "ssd")
    before = released(device)
    assert device.offer(3, changed(model(), weights), model().card).held_back == HeldBack.WORSE
    assert released(device) == before


def test_version_full_of_false_alarms_is_held_back_without_any_labeled_object(tmp_path) -> None:
    x, y = squares(150)
    np.savez(tmp_path / "data.npz", x=x, y=0 * y)
    built, device = model(), ReleaseHarness(tmp_path)
    device.offer(1, built.data, built.card)
    assert device.offer(2, changed(built, np.abs), built.card).held_back == HeldBack.WORSE
    assert released(device) == original("ssd")


def test_one_object_among_empty_pictures_proves_a_flood_but_not_a_miss() -> None:
    before = np.array([(1, 0, 0)] + [(0, 0, 0)] * 49, float)
    missed = before[:, ::-1]
    flooded = np.add(before, (0, 1, 0))
    assert not is_far_worse(before, missed, Metric.F1, tolerance=0.05)
    assert is_far_worse(before, flooded, Metric.F1, tolerance=0.05)


def test_release_of_an_ssd_describes_its_objects_with_the_keys_that_older_applications_know(tmp_path) -> None:
    device = ReleaseHarness(tmp_path)
    device.offer(1, model().data, model().card)
    assert not device.about["objects"].keys() & {"grid", "has_objectness"}


@pytest.mark.long
def test_personal_layers_of_an_object_detector_are_written_back(tmp_path) -> None:
    device = ReleaseHarness(tmp_path, options={"personal": PersonalConfig()})
    assert device.offer(1, model().data, model().card).personal.startswith("in use")
    assert released(device) != original("ssd")
    assert len(released(device)) == len(original("ssd"))
