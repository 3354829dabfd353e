"""Import TensorFlow for this package: in a tested version, CPU only, and without its harmless messages."""

from __future__ import annotations

import gc
import json
import logging
import os
import re
import sys
import warnings
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import Final

from fleetfed.shared.errors import ConfigError
from fleetfed.shared.system import extras
from fleetfed.shared.system.stderr import filtered_stderr

SUPPORTED_KERAS_VERSIONS: Final = ("3.16",)
SUPPORTED_TENSORFLOW_VERSIONS: Final = ("2.21", "2.22")
"""The versions whose internals the builder and the int8 export use. The extra ``model`` has the same bounds."""

_HARMLESS_MESSAGE_REGEXES: Final = (
    # Native messages of the level INFO, in both formats.
    r"^I\d{4} ",
    r"^[\d-]+ [\d:.]+: I ",
    r"All log messages before absl::InitializeLog\(\)",
    # The builder uses no GPU.
    r"failed call to cuInit|Source Location Trace|/cuda_status\.cc:\d+$",
    r"Cannot dlopen some GPU libraries|Skipping registering GPU devices",
    # TensorFlow itself passes these options to its converter.
    r"Ignored (output_format|drop_control_dependency)",
    # The builder traces many small functions on purpose, and never computes the metrics of a loaded model.
    r"triggered tf\.function retracing",
    r"the compiled metrics have yet to be built",
    # The quantizer repeats its options.
    r"^fully_quantize: ",
    # The converter's exception names the same operations.
    r"op is neither a custom op nor a flex op",
    r"^error: failed while converting|Flatbuffer export failed: $",
    r"^Some ops (are not supported by the native TFLite runtime|in the model are custom ops)",
    r"^(TF Select ops|Custom ops|Details):|^\ttf\.\w+\(",
    # Blank lines.
    r"^\s*$",
)
_HARMLESS_MESSAGE_PATTERN: Final = re.compile("|".join(_HARMLESS_MESSAGE_REGEXES))
_LIBRARY_MODULE_PATTERN: Final = r"(keras|tensorflow)\."


def require_tensorflow() -> str:
    """Import TensorFlow and Keras, and return TensorFlow's version.

    Raises:
        ConfigError: one is missing, cannot be imported or has an untested version, or Keras uses another backend.
    """
    install = extras.how_to_install("model")
    # This level drops only INFO.
    os.environ.setdefault("TF_CPP_MIN_LOG_LEVEL", "1")
    os.environ.setdefault("CUDA_VISIBLE_DEVICES", "-1")
    is_first_import = "tensorflow" not in sys.modules
    try:
        # TensorFlow logs from C++ before it reads any setting, and again when it looks for devices.
        with gc_disabled(), filtered_stderr(_HARMLESS_MESSAGE_PATTERN):
            import tensorflow

            extras.require_version("TensorFlow", tensorflow.__version__, SUPPORTED_TENSORFLOW_VERSIONS, remedy=install)
            import keras

            if is_first_import:
                tensorflow.config.list_physical_devices()
                # The libraries' objects live as long as the process, and rescanning them takes a tenth of the build
                # time.
                gc.freeze()
    except ConfigError:
        raise
    # A wheel for another glibc or NumPy raises errors of many types, and so does Keras without its backend.
    except Exception as error:
        _require_backend(_configured_backend())
        if isinstance(error, ModuleNotFoundError) and error.name in ("tensorflow", "keras"):
            raise ConfigError(f"building a model needs TensorFlow: {install} ({error})") from error
        raise extras.load_failure("TensorFlow", error, extra="model") from error
    extras.require_version("Keras", keras.__version__, SUPPORTED_KERAS_VERSIONS, remedy=install)
    _require_backend(keras.backend.backend())
    return str(tensorflow.__version__)


def keras_settings() -> bytes:
    """Return the user's keras.json, whose ``epsilon`` and ``floatx`` become part of a converted file."""
    home = os.environ.get("KERAS_HOME") or os.path.expanduser("~/.keras")
    try:
        return Path(home, "keras.json").read_bytes()
    except OSError:
        return b""


def _configured_backend() -> str:
    """Return the backend that Keras would choose. Keras cannot be asked: its import fails without that backend."""
    if backend := os.environ.get("KERAS_BACKEND"):
        return backend
    try:
        return str(json.loads(keras_settings())["backend"])
    except (ValueError, KeyError):
        return "tensorflow"


def _require_backend(backend: str) -> None:
    if backend != "tensorflow":
        raise ConfigError(
            f"building a model needs the Keras backend tensorflow, but the backend is {backend}. "
            "Set KERAS_BACKEND=tensorflow before Keras is imported. A .keras file from any backend then works"
        )


@contextmanager
def quiet() -> Iterator[None]:
    """Drop TensorFlow's harmless log records, and the deprecations inside Keras and TensorFlow."""

    def is_relevant(record: logging.LogRecord) -> bool:
        return not _HARMLESS_MESSAGE_PATTERN.search(record.getMessage())

    with ExitStack() as stack, warnings.catch_warnings():
        for name in ("tensorflow", "absl"):
            logger = logging.getLogger(name)
            logger.addFilter(is_relevant)
            stack.callback(logger.removeFilter, is_relevant)
        # Other warnings are shown but never raised, because an exception would be blamed on the model.
        warnings.filterwarnings("default", module=_LIBRARY_MODULE_PATTERN)
        for category in (DeprecationWarning, PendingDeprecationWarning, FutureWarning):
            warnings.filterwarnings("ignore", category=category, module=_LIBRARY_MODULE_PATTERN)
        # This warning is irrelevant, because devices start with a new optimizer state.
        warnings.filterwarnings("ignore", message="Skipping variable loading for optimizer")
        yield


@contextmanager
def quiet_converter() -> Iterator[None]:
    """Like `quiet`, but also filter native messages. This delays all of stderr until the block ends."""
    with quiet(), filtered_stderr(_HARMLESS_MESSAGE_PATTERN):
        yield


@contextmanager
def gc_disabled() -> Iterator[None]:
    """Disable cyclic garbage collection, which would scan whole graphs repeatedly."""
    if not gc.isenabled():
        yield
        return
    gc.disable()
    try:
        yield
    finally:
        gc.enable()
