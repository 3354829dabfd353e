"""Covers model files that `builder/test_gradients.py` left, on the runtime installed here.

`make test-models` sets FLEETFED_MODEL_CASES and runs this under tflite-runtime; elsewhere there is nothing to check.
"""

import os
from pathlib import Path

import pytest
from fleetfed_testing import model_cases

DIRECTORY = Path(os.environ.get("FLEETFED_MODEL_CASES", "/nonexistent"))
NAMES = sorted(path.stem for path in DIRECTORY.glob("*.tflite"))


@pytest.mark.skipif(not NAMES, reason="FLEETFED_MODEL_CASES names no directory of cases; run `make test-models`")
def test_model_cases_cover_every_layer_kind():
    kinds = {name.split("-")[0] for name in NAMES}
    assert kinds >= {"zoo", "shape", "dense", "conv2d", "conv1d", "pool2d", "norm", "recurrent", "loss"}


@pytest.mark.parametrize("name", NAMES)
def test_loss_gradients_and_steps_match_tensorflow(name):
    model_cases.check(DIRECTORY, name)
