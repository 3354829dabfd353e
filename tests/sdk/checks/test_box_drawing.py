"""Covers the drawing of an object detector's labels and detections."""

import numpy as np
from fleetfed_testing.object_detectors import model
from PIL import Image

from fleetfed.sdk.checks.box_drawing import Sample, save_drawing
from fleetfed.shared.model.scoring.detections import DETECTION_DTYPE


def test_detection_that_leaves_the_picture_is_drawn_in_red_on_its_pixels(tmp_path) -> None:
    found = np.array([(2, 0.9, (1.0, 0.5, 0.5, 0.25))], DETECTION_DTYPE)
    sample = Sample(np.full((32, 32, 3), 0.2), np.empty((0, 5)), found)
    with Image.open(save_drawing([sample], model().card, tmp_path)) as drawn:
        assert (drawn.getpixel((360, 240)), drawn.getpixel((400, 240))) == ((255, 0, 0), (51, 51, 51))
