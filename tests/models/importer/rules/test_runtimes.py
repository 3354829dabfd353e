"""Covers the imported files that `make test-builder` left, on the runtime installed here.

`make test-tflite-runtime` runs this under tflite-runtime, which has faults of its own.
"""

import pytest
from fleetfed_testing import imported_cases

PATHS = sorted(imported_cases.DIRECTORY.glob("*.tflite"))


@pytest.mark.skipif(not PATHS, reason="FLEETFED_MODEL_CASES names no directory of cases; run `make test-models`")
def test_imported_cases_include_operators_and_training():
    assert {path.stem for path in PATHS} >= {"CONV_2D-same-3", "normalization"}


@pytest.mark.parametrize("path", PATHS, ids=[path.stem for path in PATHS])
def test_imported_case_in_the_installed_runtime_matches_tensorflow(path):
    imported_cases.check(path)
