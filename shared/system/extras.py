"""Check for optional dependencies, and name the extra to install instead of printing a traceback."""

from __future__ import annotations

import importlib.util
import logging
import sys
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from typing import Final

from fleetfed.shared.errors import ConfigError
from fleetfed.shared.system import layout

_log = logging.getLogger(__name__)

_PACKAGED_EXTRAS: Final = ("audio", "dask", "images", "mlflow", "parquet", "pkcs11", "postgres", "privacy", "s3")


def how_to_install(extra: str) -> str:
    """Return how to install an extra, in the way that FleetFed itself was installed."""
    if not layout.is_packaged():
        return f"pip install 'fleetfed[{extra}]'"
    if extra == "coordinator":
        return "install the package fleetfed-server, which exists for 64-bit systems"
    if extra in _PACKAGED_EXTRAS:
        return f"install the package fleetfed-{extra}, which exists for 64-bit systems"
    return (
        f"put the libraries of the extra {extra} into {layout.LIBRARIES_DIRECTORY}, "
        "as docs/how-to/packages.md describes"
    )


def require(extra: str, *modules: str, purpose: str) -> None:
    """Check that libraries are installed, without importing them.

    Args:
        extra: the FleetFed extra that installs the libraries.
        modules: the libraries' top-level module names.
        purpose: the feature that needs the libraries, as the subject of the message, such as "the demo".

    Raises:
        ConfigError: with the missing modules and the command that installs them.
    """
    missing = [name for name in modules if importlib.util.find_spec(name) is None]
    if missing:
        raise ConfigError(f"{purpose} needs {', '.join(missing)}: {how_to_install(extra)}")


def require_version(library: str, installed: str, tested: Sequence[str], *, remedy: str) -> None:
    """Check the version of a library whose internals FleetFed uses.

    Args:
        library: the library's name, for the message.
        installed: the version that was imported, such as "3.16.1".
        tested: the minor versions that work, such as "3.16".
        remedy: how to install a tested version.

    Raises:
        ConfigError: the installed version is not a tested one.
    """
    minor = ".".join(installed.split(".")[:2])
    if minor not in tested:
        raise ConfigError(f"FleetFed needs {library} {' or '.join(tested)}, but {installed} is installed: {remedy}")


def load_failure(library: str, error: BaseException, *, extra: str) -> ConfigError:
    """Return the one-line error for a library whose import raised ``error``."""
    # TensorFlow wraps the failure of a native library in an error whose text is a whole traceback.
    while "\n" in str(error).strip() and error.__context__ is not None:
        error = error.__context__
    reason = " ".join(str(error).split())
    return ConfigError(
        f"{library} does not load ({type(error).__name__}: {reason}). "
        f"Install versions that work together, in a new environment if need be: {how_to_install(extra)}"
    )


def warn_if_broken(library: str, error: ImportError, *, fallback: str) -> None:
    """Log why an optional library failed to import, unless it is simply not installed."""
    is_absent = isinstance(error, ModuleNotFoundError) and error.name == library
    if not is_absent:
        _log.warning("%s is installed but does not load (%s). FleetFed uses %s", library, error, fallback)


@contextmanager
def naming_extra(extra: str, *, purpose: str) -> Iterator[None]:
    """Name the extra to install in the `ModuleNotFoundError` of a library that the block imports."""
    try:
        yield
    except ModuleNotFoundError as error:
        if _is_ours(error):
            raise
        raise ModuleNotFoundError(f"{purpose} needs {error.name}: {how_to_install(extra)}", name=error.name) from error


def _is_ours(error: ModuleNotFoundError) -> bool:
    """Return whether one of FleetFed's own modules is missing, which no extra installs."""
    return (error.name or "").partition(".")[0] == "fleetfed"


@contextmanager
def run_program(name: str, extra: str) -> Iterator[None]:
    """Run a console script; end the process with a message if a library of its extra is not installed.

    Args:
        name: the command, for the message.
        extra: the extra of the package that the command needs.
    """
    try:
        yield
    except ModuleNotFoundError as error:
        if _is_ours(error):
            raise
        sys.exit(f"{name}: the Python module {error.name} is not installed: {how_to_install(extra)}")
