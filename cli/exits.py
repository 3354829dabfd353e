"""Exit codes and error reporting. `fleetfed join` uses this module, so it must import no third-party library."""

from __future__ import annotations

from pathlib import Path
from typing import Final

from fleetfed.shared.control.errors import NoAnswerError, RejectedError
from fleetfed.shared.errors import ConfigError, FleetFedError, StorageError
from fleetfed.shared.system import console
from fleetfed.shared.system.fatal import disk_remedy

FAILED: Final = 1
CONFIG: Final = 2
STORAGE: Final = 3
NO_ANSWER: Final = 4
REJECTED: Final = 5
INTERRUPTED: Final = 130


def report(error: FleetFedError | OSError, *, as_json: bool) -> int:
    """Print an error without a traceback; return the exit code."""
    label = "failed"
    code = FAILED
    detail = str(error)
    match error:
        case ConfigError():
            label = "config"
            code = CONFIG
        case StorageError():
            label = "storage"
            code = STORAGE
        case NoAnswerError():
            label = "no_answer"
            code = NO_ANSWER
        case RejectedError():
            label = error.label
            code = REJECTED
        case OSError() if remedy := disk_remedy(error, Path()):
            label = "storage"
            code = STORAGE
            detail = f"{error.filename or '.'}: {remedy}"
        case OSError():
            label = "os_error"
    if as_json:
        print(console.to_json({"error": label, "detail": detail}, indent=2), flush=True)
    else:
        console.print_error("fleetfed", detail)
    return code
