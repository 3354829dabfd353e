"""Build a Keras model in a separate process, so that TensorFlow's memory is freed when it exits."""

from __future__ import annotations

import json
import logging
import subprocess
import sys
import tempfile
from collections.abc import Sequence
from pathlib import Path
from typing import Any, Final

import numpy as np

from fleetfed.models.builder import BuiltModel
from fleetfed.shared.errors import ConfigError
from fleetfed.shared.model.card import ModelCard
from fleetfed.shared.system import extras

_log = logging.getLogger(__name__)

_KERAS_FILE_SUFFIXES: Final = (".keras", ".h5", ".hdf5")
_MAX_EXAMPLES_TO_INFER_TARGET_KIND: Final = 256
"""This many examples are enough to show the shape and the kind of the targets."""


def is_keras_model(source: str) -> bool:
    """Return whether a model's name refers to a Keras model: a file saved by Keras, or a function."""
    return source.endswith(_KERAS_FILE_SUFFIXES) or is_function(source)


def is_function(source: str) -> bool:
    """Return whether a model's name has the form ``module:function``, so that loading it runs Python code."""
    return ":" in source and not source.endswith(_KERAS_FILE_SUFFIXES)


def flags(
    *,
    loss: str | None = None,
    objective: str | None = None,
    class_names: Sequence[str] = (),
    batch_size: int | None = None,
    start: str | None = None,
) -> list[str]:
    """Return the options of `fleetfed model build` for these arguments."""
    pairs = [("loss", loss), ("objective", objective), ("batch-size", batch_size), ("start-as", start)]
    pairs += [("class-name", class_name) for class_name in class_names]
    return [f"--{name}={value}" for name, value in pairs if value]


def build(source: str, *options: str, y: Any = None) -> BuiltModel:
    """Build a trainable model with the current weights of a Keras model.

    Args:
        source: the source as for `fleetfed model build`.
        options: further options of that command.
        y: example targets, as `fleetfed.shared.data.dataset.read_targets` returns them.

    Raises:
        ConfigError: the file does not exist, TensorFlow is not installed, or the model cannot be built.
    """
    if source.endswith(_KERAS_FILE_SUFFIXES) and not Path(source).is_file():
        # Check this first, because TensorFlow takes many seconds to start.
        raise ConfigError(f"{source}: no such file")
    extras.require("model", "tensorflow", purpose="a Keras model")
    with tempfile.TemporaryDirectory(prefix="fleetfed-model-") as directory:
        if y is not None and y.dtype != object:
            np.save(Path(directory, "y.npy"), y[:_MAX_EXAMPLES_TO_INFER_TARGET_KIND])
            options = (*options, f"--targets={Path(directory, 'y.npy')}")
        command = (sys.executable, "-P", "-m", "fleetfed.cli", "model", "build", source)
        process = subprocess.run(
            (*command, "--out", directory, "--json", *options), capture_output=True, text=True, check=False
        )
        try:
            report = json.loads(process.stdout)
        except ValueError:
            raise ConfigError(
                f"building {source} failed: {process.stderr[-2000:] or f'exit code {process.returncode}'}"
            ) from None
        if process.stderr:
            _log.warning("building %s printed: %s", source, process.stderr.strip())
        if "error" in report:
            raise ConfigError(report["detail"])
        data = Path(report["model"]).read_bytes()
        card = Path(report["card"]).read_bytes()
    return BuiltModel(data=data, card=ModelCard.decode(card), notes=tuple(report.get("notes", ())))
