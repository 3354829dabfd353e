"""Random layers draw from the file's own generator."""

from __future__ import annotations

import pytest
from fleetfed_testing.replayed_models import MARKS, L, check, keras

pytestmark = MARKS
IMAGE = (10, 10, 4)
MODELS = {
    "dropout of channels": (IMAGE, [L.Conv2D(4, 3), L.SpatialDropout2D(0.3), L.GaussianNoise(0.1)]),
    "flipped images": (IMAGE, [L.RandomFlip(), L.Conv2D(4, 3)]),
}


@pytest.mark.parametrize("name", MODELS)
def test_random_layer_loss_and_gradients_match_tensorflow(name: str) -> None:
    shape, layers = MODELS[name]
    check(keras.Sequential([L.Input(shape), *layers]))
