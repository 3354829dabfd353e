"""Training and applications fit a picture in the same way, as the card says."""

from dataclasses import replace
from pathlib import Path

import numpy as np
import pytest
from fleetfed_testing.deployed import imported
from fleetfed_testing.object_detectors import model, original

from fleetfed.device.serving.loaded_model import LoadedModel
from fleetfed.shared.data.config import DataConfig
from fleetfed.shared.data.dataset import load
from fleetfed.shared.errors import ConfigError
from fleetfed.shared.model.card import ModelCard
from fleetfed.shared.model.pixels import Fit
from tests.shared.data.examples import card, write_image

WIDE = np.random.default_rng(0).integers(0, 255, (45, 80, 3), np.uint8)


def application(fit, run, shape=(32, 32, 3), **about):
    spec = {"name": "x", "shape": shape, "dtype": "float32", "range": (0, 255), "scaling": "raw"}
    return LoadedModel(Path(), {"inputs": [spec], "fit": fit, **about}, run)


@pytest.mark.parametrize("shape", [(32, 32, 3), (3, 20, 30)])
@pytest.mark.parametrize("fit", list(Fit))
def test_application_passes_the_pixels_that_training_reads(tmp_path, fit, shape):
    write_image(tmp_path / "0/a.png", WIDE)
    trained = load(DataConfig(path=tmp_path), card(shape=shape, fit=fit)).x[0]
    picture = np.moveaxis(WIDE, -1, 0) if shape[0] == 3 else WIDE
    np.testing.assert_array_equal(application(fit, lambda x: {"scores": x}, shape).predict(picture), trained)


def test_detection_is_in_fractions_of_the_picture_that_was_passed():
    candidate = np.array([[[0.5, 0.375, 0.25, 0.25, 0.9, 0, 0]]], np.float32)
    loaded = application(Fit.PAD, lambda x: {"scores": candidate}, objects=model().card.objects.as_dict())
    assert loaded.detect(np.zeros((64, 128, 3), np.uint8), None)["box"].tolist() == [[0.5, 0.25, 0.25, 0.5]]


@pytest.mark.long_cases
@pytest.mark.parametrize(("family", "fit"), [("yolo", "pad"), ("yolov5", "pad"), ("ssd", "stretch"), ("fomo", "crop")])
def test_new_yolo_is_padded_and_a_card_that_does_not_say_keeps_its_meaning(family, fit):
    built = model(family).card
    assert ModelCard.decode(built.encode()).picture_fit == fit
    assert replace(built, inputs=(replace(built.inputs[0], fit=None),)).picture_fit == fit.replace("pad", "stretch")


@pytest.mark.long
def test_option_states_another_fit():
    options = {"train_classes": ["0"], "input_range": (0, 1)}
    assert imported(original("yolo"), fit="stretch", **options).card.inputs[0].fit is None
    with pytest.raises(ConfigError, match="stretch, crop, pad"):
        imported(original("yolo"), fit="letterbox", **options)
