"""Load a Keras model from a saved file, or from a function in a module or file."""

from __future__ import annotations

import contextlib
import json
import logging
import re
import traceback
import zipfile
from pathlib import Path
from typing import Any

from fleetfed.models.assembly.names import valid_name
from fleetfed.models.assembly.problems import reason_of
from fleetfed.models.builder.environment import quiet, require_tensorflow
from fleetfed.models.formats import reject_other_formats
from fleetfed.shared.errors import ConfigError
from fleetfed.shared.system import plugins

_log = logging.getLogger(__name__)

_KERAS_DEFAULT_NAME_PATTERN = re.compile(r"(sequential|functional|model)(_\d+)?")


def load(source: str, *, compiled: bool = True) -> Any:
    """Load a model.

    Args:
        source: ``path/to/model.keras`` (or ``.h5``), ``module:function``, or ``path/to/file.py:function``; the function
            takes no arguments and returns the model.
        compiled: whether a saved model needs the loss that it was compiled with.

    Raises:
        ConfigError: the source does not exist, or loading it fails.
    """
    reject_other_formats(source)
    require_tensorflow()
    if source.endswith((".keras", ".h5", ".hdf5")):
        return _load_file(Path(source), compiled)
    if ":" not in source:
        if Path(source, "saved_model.pb").is_file():
            raise ConfigError(
                f"{source} is a SavedModel, which has no layers to train. Save the model as a .keras file"
            )
        raise ConfigError(f"model source {source!r} must be a .keras or .h5 file, module:function, or file.py:function")
    plugins.search_in(Path.cwd())
    function = plugins.load_function(source)
    try:
        with quiet():
            return function()
    # The function is the user's own, and may raise anything.
    except Exception as error:
        frames = traceback.extract_tb(error.__traceback__)[1:2]
        location = "".join(f" on line {frame.lineno} of {frame.filename}" for frame in frames)
        raise ConfigError(f"{source} failed{location}: {reason_of(error)}") from error


def name_of(source: str, model: Any) -> str:
    """Name the model after its file or function, unless its author gave it a name."""
    model_name = str(model.name)
    if _KERAS_DEFAULT_NAME_PATTERN.fullmatch(model_name) is None:
        return valid_name(model_name)
    return valid_name(source.rpartition(":")[2] if ":" in source else Path(source).stem)


def _load_file(path: Path, compiled: bool) -> Any:
    import keras

    if not path.is_file():
        raise ConfigError(f"model file {path} does not exist")
    if path.suffix == ".keras" and not zipfile.is_zipfile(path):
        raise ConfigError(f"model file {path} is corrupt or is not a Keras file; save or copy it again")
    try:
        with quiet():
            if compiled:
                return keras.models.load_model(path)
            return _load_without_loss(path)
    # Keras documents no set of errors for a file that it cannot read.
    except Exception as error:
        if (version := _keras_version(path)).startswith(("1.", "2.")):
            return _load_older_file(path, version)
        raise ConfigError(
            f"Keras cannot load {path} ({reason_of(error)}). If the model has custom layers, lambdas or losses, write "
            "a function that builds or loads it (see custom_objects and safe_mode in keras.models.load_model). Then "
            "pass that function as file.py:function"
        ) from error


def _load_older_file(path: Path, version: str) -> Any:
    """Load a file of Keras 2 without its training settings, which are often all that Keras 3 cannot read."""
    import keras

    try:
        with quiet():
            model = keras.models.load_model(path, compile=False)
    except Exception as error:
        raise ConfigError(
            f"{path} was saved by Keras {version}, and Keras 3 cannot load its architecture ({reason_of(error)}). "
            f"Write a function that creates the same layers, calls model.load_weights({str(path)!r}) and compiles "
            "the model. Then pass that function as file.py:function. Or convert it to a .tflite file with Keras 2"
        ) from error
    _log.warning("%s was saved by Keras %s, and is used without its compiled loss and optimizer", path, version)
    return model


def _load_without_loss(path: Path) -> Any:
    """Load a model whose loss is replaced. Its optimizer and its metrics still apply, if they can be loaded."""
    import keras

    try:
        return keras.models.load_model(path)
    except Exception as error:  # noqa: BLE001 - Keras documents no set of errors
        model = keras.models.load_model(path, compile=False)
        _log.warning("%s is used without its compiled optimizer and metrics (%s)", path, reason_of(error))
        return model


def _keras_version(path: Path) -> str:
    """Return the version of Keras that saved a file, or an empty string."""
    with contextlib.suppress(OSError, KeyError, ValueError, ImportError, zipfile.BadZipFile):
        if path.suffix == ".keras":
            with zipfile.ZipFile(path) as archive:
                return str(json.loads(archive.read("metadata.json"))["keras_version"])
        import h5py

        with h5py.File(path) as file:
            version = file.attrs["keras_version"]
        return version.decode() if isinstance(version, bytes) else str(version)
    return ""
