"""Check for optional dependencies, and name the extra to install instead of printing a traceback."""

from __future__ import annotations

import importlib.util
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Final

from fleetfed.shared.errors import ConfigError
from fleetfed.shared.system import layout

_PACKAGED: Final = ("audio", "dask", "images", "mlflow", "parquet", "pkcs11", "postgres", "privacy", "s3")


def how_to_install(extra: str) -> str:
    """Return how to install an extra, in the way that FleetFed itself was installed."""
    if not layout.is_packaged():
        return f"pip install 'fleetfed[{extra}]'"
    if extra == "coordinator":
        return "install the package fleetfed-server, which exists for 64-bit systems"
    if extra in _PACKAGED:
        return f"install the package fleetfed-{extra}, which exists for 64-bit systems"
    return f"put the libraries of the extra {extra} into {layout.LIBRARIES}"


def require(extra: str, *modules: str, purpose: str) -> None:
    """Check that libraries are installed, without importing them.

    Args:
        extra: the extra of the package that brings them.
        modules: top-level modules.
        purpose: what needs them, as the subject of the message: "the demo".

    Raises:
        ConfigError: with the missing modules and the command that installs them.
    """
    missing = [name for name in modules if importlib.util.find_spec(name) is None]
    if missing:
        raise ConfigError(f"{purpose} needs {', '.join(missing)}: {how_to_install(extra)}")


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
        # One of our own modules that is missing is a broken installation, not a missing extra.
        if (error.name or "").partition(".")[0] == "fleetfed":
            raise
        sys.exit(f"{name}: the Python module {error.name} is not installed: {how_to_install(extra)}")
