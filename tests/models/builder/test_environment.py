"""Which messages of TensorFlow and Keras reach people who build a model, and which installations are rejected."""

from __future__ import annotations

import subprocess
import sys
import warnings

import pytest

from fleetfed.models.builder import source
from fleetfed.models.builder.environment import quiet, require_tensorflow
from fleetfed.shared.errors import ConfigError

pytestmark = [pytest.mark.tensorflow, pytest.mark.filterwarnings("ignore")]


def test_a_compiled_model_is_loaded_without_a_warning(tmp_path, recwarn):
    import keras

    model = keras.Sequential([keras.Input((5,)), keras.layers.Dense(3)])
    model.compile("adam", "mse")
    model.save(tmp_path / "compiled.keras")
    warnings.simplefilter("always")
    source.load(str(tmp_path / "compiled.keras"))
    assert not recwarn.list


def test_keras_warning_about_the_model_is_shown(recwarn):
    import keras

    with quiet():
        keras.ops.softmax(keras.ops.ones((2, 1)))
    assert "softmax" in str(recwarn.pop(UserWarning).message)


@pytest.mark.parametrize(("library", "version"), [("keras", "3.15.1"), ("keras", "3.17.0"), ("tensorflow", "2.20.0")])
def test_untested_version_is_named_in_the_error(monkeypatch, library, version):
    monkeypatch.setattr(f"{library}.__version__", version)
    with pytest.raises(ConfigError, match=f"(?i)needs {library} .*, but {version} is installed"):
        require_tensorflow()


def test_other_backend_is_named_in_the_error(monkeypatch):
    monkeypatch.setenv("KERAS_BACKEND", "jax")
    command = [sys.executable, "-m", "fleetfed.cli", "model", "build", "net.keras"]
    done = subprocess.run(command, capture_output=True, text=True, check=False)
    assert "but the backend is jax. Set KERAS_BACKEND=tensorflow" in done.stderr
