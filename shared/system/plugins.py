"""Load custom functions that are specified as ``module:function``."""

from __future__ import annotations

import importlib
import sys
from collections.abc import Callable
from pathlib import Path
from typing import Any, cast

from fleetfed.shared.errors import ConfigError


def search_in(directory: Path) -> None:
    """Also search a directory for the user's modules: the current one, or the one with the settings.

    Installed modules come first, so that no file in the directory replaces a library.
    """
    path = str(directory.resolve())
    if path not in sys.path:
        sys.path.append(path)


def load_function(reference: str) -> Callable[..., Any]:
    """Import the function that ``module:function`` names.

    Raises:
        ConfigError: the module cannot be imported, or has no such function.
    """
    module_name, colon, name = reference.partition(":")
    if not colon or not module_name or not name:
        raise ConfigError(f"{reference!r}: expected module:function")
    try:
        module = importlib.import_module(module_name)
    except ImportError as error:
        raise ConfigError(f"{reference}: {error}; install the module, or add its directory to PYTHONPATH") from error
    # The module is the user's own and may raise anything, or try to exit the process.
    except (Exception, SystemExit) as error:
        raise ConfigError(f"{reference}: importing {module_name} failed: {type(error).__name__}: {error}") from error
    function = getattr(module, name, None)
    if not callable(function):
        raise ConfigError(f"{reference}: the module has no function {name!r}")
    return cast("Callable[..., Any]", function)
