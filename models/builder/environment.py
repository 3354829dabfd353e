"""Import TensorFlow for this package: CPU only, with its logging silenced."""

from __future__ import annotations

import gc
import importlib.metadata
import logging
import os
import sys
import warnings
from collections.abc import Iterator
from contextlib import contextmanager

from fleetfed.shared.errors import ConfigError
from fleetfed.shared.model.runtime import silent_stderr
from fleetfed.shared.system import extras

_PACKAGES = ("tensorflow", "tensorflow-cpu", "tensorflow-macos")


def require_tensorflow() -> str:
    """Import TensorFlow and return its version.

    Raises:
        ConfigError: it is not installed, or cannot be imported. The message names the package.
    """
    missing = f"building a model needs TensorFlow: {extras.how_to_install('model')}"
    os.environ.setdefault("TF_CPP_MIN_LOG_LEVEL", "3")
    os.environ.setdefault("CUDA_VISIBLE_DEVICES", "-1")
    first = "tensorflow" not in sys.modules
    try:
        # TensorFlow logs from C++ before it reads any setting, and again when it looks for devices.
        with uncollected(), silent_stderr():
            import keras  # noqa: F401
            import tensorflow

            if first:
                tensorflow.config.list_physical_devices()
                # Their objects live as long as the process, and scanning them again takes a tenth of the build time.
                gc.freeze()
    except ImportError as error:
        raise ConfigError(f"{missing} ({error})") from error
    for package in _PACKAGES:
        try:
            return importlib.metadata.version(package)
        except importlib.metadata.PackageNotFoundError:
            continue
    raise ConfigError(missing)


@contextmanager
def quiet() -> Iterator[None]:
    """Silence TensorFlow's own log below errors, and warnings that Keras and TensorFlow raise about themselves."""
    logger = logging.getLogger("tensorflow")
    level = logger.level
    logger.setLevel(logging.ERROR)
    try:
        with warnings.catch_warnings():
            warnings.filterwarnings("ignore", module=r"(keras|tensorflow)\.")
            yield
    finally:
        logger.setLevel(level)


@contextmanager
def uncollected() -> Iterator[None]:
    """Disable cyclic garbage collection, which would scan whole graphs repeatedly."""
    if not gc.isenabled():
        yield
        return
    gc.disable()
    try:
        yield
    finally:
        gc.enable()
