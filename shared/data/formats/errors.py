"""Explain why a path cannot be read."""

from __future__ import annotations

import errno
import zipfile
import zlib
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from fleetfed.shared.data.text.gzip_log import head_of
from fleetfed.shared.data.text.unsupported import USE_FUNCTION_REMEDY
from fleetfed.shared.errors import ConfigError, DataError, DataProblem


@contextmanager
def data_errors(path: Path) -> Iterator[None]:
    """Turn the errors of reading a path into a `DataError` that gives the remedy."""
    try:
        yield
    except DataError:
        raise
    except ConfigError as error:
        raise DataError(DataProblem.UNREADABLE, str(error)) from error
    except (OSError, zipfile.BadZipFile, zlib.error, EOFError, RuntimeError, ValueError) as error:
        # Libraries also raise OSError for corrupt content.
        if isinstance(error, OSError) and error.errno not in (None, errno.EINVAL):
            remedy = "make sure that the file exists and is readable by this user"
            raise DataError(DataProblem.MISSING, f"{error.filename or path}: {error.strerror}; {remedy}") from error
        raise DataError(
            DataProblem.UNREADABLE,
            f"{path} is corrupt or still being written: {error}. Write it under a temporary name and rename it when "
            "it is complete",
        ) from error


def check_file(path: Path) -> None:
    """Raise `DataError` or `OSError` unless a path is a regular file with some content."""
    # Reading a pipe would block this process until another one writes into it.
    if path.exists() and not path.is_file():
        raise DataError(DataProblem.MISSING, f"{path} is not a regular file. To use it, {USE_FUNCTION_REMEDY}")
    if path.suffix.lower() in (".yaml", ".yml"):
        raise DataError(DataProblem.UNREADABLE, f"{path} only describes an export. Use its directory, {path.parent}")
    if not head_of(path):
        raise DataError(DataProblem.MISSING, f"{path}: the file is empty; add examples to it")
