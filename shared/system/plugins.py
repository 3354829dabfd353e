"""Load custom functions that are specified as ``module:function`` or ``file.py:function``."""

from __future__ import annotations

import importlib
import importlib.util
import sys
import zlib
from collections.abc import Callable
from pathlib import Path
from types import ModuleType
from typing import Any, Final, cast

from fleetfed.shared.errors import ConfigError

_directories: Final[list[Path]] = []


def search_in(directory: Path) -> None:
    """Also search a directory for the user's modules and files: the current one, or the one with the settings.

    Installed modules come first, so that no file in the directory replaces a library.
    """
    path = directory.resolve()
    _directories[:] = [path, *(each for each in _directories if each != path)]
    if str(path) not in sys.path:
        sys.path.append(str(path))


def file_of(reference: str) -> Path | None:
    """Return the file of ``file.py:function``; None for any other reference."""
    source = reference.rpartition(":")[0]
    return Path(source) if source.endswith(".py") else None


def with_absolute_file(reference: str) -> str:
    """Return a reference that means the same in a process with another working directory."""
    file = file_of(reference)
    return reference if file is None else f"{file.absolute()}:{reference.rpartition(':')[2]}"


def load_function(reference: str) -> Callable[..., Any]:
    """Import the function that a reference names.

    Raises:
        ConfigError: the module or file cannot be imported, or has no such function.
    """
    source, _, name = reference.rpartition(":")
    if not source or not name:
        raise ConfigError(f"{reference!r}: expected module:function or file.py:function")
    if file := file_of(reference):
        file = next((directory / file for directory in _directories if (directory / file).is_file()), file)
        if not file.is_file():
            raise ConfigError(f"{reference}: the file {file} does not exist")
    try:
        module = _import_file(file.absolute()) if file else importlib.import_module(source)
    except ImportError as error:
        raise ConfigError(f"{reference}: {error}; install the module, or add its directory to PYTHONPATH") from error
    # The module is the user's own and may raise anything, or try to exit the process.
    except (Exception, SystemExit) as error:
        raise ConfigError(f"{reference}: importing {source} failed: {type(error).__name__}: {error}") from error
    function = getattr(module, name, None)
    if not callable(function):
        raise ConfigError(f"{reference}: the module has no function {name!r}")
    return cast("Callable[..., Any]", function)


def _import_file(path: Path) -> ModuleType:
    """Run a file once for each content. It can import its neighbors, as a script can."""
    name = f"fleetfed_file_{zlib.crc32(bytes(path) + path.read_bytes()):08x}"
    if name in sys.modules:
        return sys.modules[name]
    specification = importlib.util.spec_from_file_location(name, path)
    assert specification is not None
    assert specification.loader is not None
    # Keras finds the file's classes by their module's name.
    module = sys.modules[name] = importlib.util.module_from_spec(specification)
    sys.path.insert(0, str(path.parent))
    try:
        specification.loader.exec_module(module)
    except BaseException:
        del sys.modules[name]
        raise
    finally:
        sys.path.remove(str(path.parent))
    if str(path.parent) not in sys.path:
        # Its functions may import a neighbor later.
        sys.path.append(str(path.parent))
    return module
