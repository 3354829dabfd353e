"""Building a Keras model in another process; a script stands in for that process, which needs TensorFlow."""

from __future__ import annotations

import json
import re
import sys
from collections.abc import Callable
from pathlib import Path

import pytest
from fleetfed_testing.small_models import small_model, write_model

from fleetfed.models import keras_source
from fleetfed.shared.errors import ConfigError
from fleetfed.shared.system import extras


@pytest.fixture
def builder(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Callable[[str], None]:
    """Sets the shell commands that run in place of `fleetfed model build`."""
    program = tmp_path / "python"
    program.touch(mode=0o755)
    monkeypatch.setattr(sys, "executable", str(program))
    monkeypatch.setattr(extras, "require", lambda *_, **__: None)

    def write(commands: str) -> None:
        program.write_text(f"#!/bin/sh\n{commands}\n")

    return write


def test_saved_files_and_functions_are_keras_models() -> None:
    assert all(map(keras_source.is_keras_model, ("a.keras", "a.h5", "a.hdf5", "nets:make", "nets.py:make")))
    assert not any(map(keras_source.is_keras_model, ("digits", "a.tflite", "keras")))


def test_missing_model_file_is_reported_before_tensorflow_is_needed(tmp_path: Path) -> None:
    with pytest.raises(ConfigError, match=r"cnn\.keras: no such file"):
        keras_source.build(str(tmp_path / "cnn.keras"))


def test_build_passes_options_to_the_subprocess_and_returns_its_files(
    builder: Callable[[str], None], tmp_path: Path
) -> None:
    model = write_model(tmp_path)
    answer = json.dumps({"model": str(model), "card": str(model.with_suffix(".card")), "notes": ["a note"]})
    builder(f"echo \"$@\" > '{tmp_path}/arguments'; echo '{answer}'")
    built = keras_source.build("nets:make", "--batch-size", "4")
    assert (built.data, built.card, built.notes) == (*small_model(), ("a note",))
    assert re.search(r"model build nets:make --out .* --json --batch-size 4$", (tmp_path / "arguments").read_text())


@pytest.mark.parametrize(
    ("commands", "words"),
    [
        ("""echo '{"error": "config", "detail": "two outputs"}'; exit 2""", "^two outputs$"),
        ("echo 'Illegal instruction' >&2; exit 1", "building nets:make failed: Illegal instruction"),
        ("kill -9 $$", "building nets:make failed: exit code -9"),
    ],
    ids=["rejected", "crashed", "killed"],
)
def test_failed_build_subprocess_raises_config_error_with_the_cause(
    builder: Callable[[str], None], commands: str, words: str
) -> None:
    builder(commands)
    with pytest.raises(ConfigError, match=words):
        keras_source.build("nets:make")
