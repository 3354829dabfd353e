"""Covers the imported files that `make test-builder` left, on the runtime installed here.

`make test-tflite-runtime` runs this under tflite-runtime, which has faults of its own.
"""

import pytest
from fleetfed_testing import imported_cases, written_back

PATHS = sorted(imported_cases.DIRECTORY.glob("*.tflite"))


@pytest.mark.skipif(not PATHS, reason="FLEETFED_MODEL_CASES names no directory of cases; run `make test-models`")
def test_imported_cases_include_operators_and_training():
    assert {path.stem for path in PATHS} >= {"CONV_2D-same-3", "normalization"}


@pytest.mark.parametrize("path", PATHS, ids=[path.stem for path in PATHS])
def test_imported_case_in_the_installed_runtime_matches_tensorflow(path):
    imported_cases.check(path)


@pytest.mark.tensorflow
@pytest.mark.skipif(not imported_cases.IS_KEPT, reason="FLEETFED_MODEL_CASES is not set; run `make test-models`")
def test_write_back_with_the_installed_runtime_gives_the_same_bytes_and_they_run():
    directory = imported_cases.DIRECTORY / "written-back"
    # `make test-builder` comes first. The environment of tflite-runtime cannot import a model.
    if not directory.exists():
        written_back.leave(directory)
    written_back.check(directory)
