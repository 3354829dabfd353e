"""Run an import in a child process with limits, because a hostile file can crash or hang the TFLite runtime."""

from __future__ import annotations

import contextlib
import logging
import os
import pickle
import resource
import signal
import subprocess
import sys
import tempfile
from pathlib import Path
from typing import Final

from fleetfed.models.assembly.built import BuiltModel
from fleetfed.models.assembly.problems import CannotBuildError, Problem, reason_of
from fleetfed.models.builder.environment import gc_disabled
from fleetfed.models.importer.options import ImportOptions
from fleetfed.shared.errors import FleetFedError

_log = logging.getLogger(__name__)

_BASE_CPU_LIMIT_SECONDS: Final = 60
"""A small file can have long loops. The largest that `loops` accepts take about 25 s."""
_CPU_LIMIT_SECONDS_PER_MODEL_MB: Final = 30
"""The CPU time limit is the base plus this per MB, at batch size 16. On a laptop, most models need under a tenth."""
_MAX_LOGGED_STDERR_LINES: Final = 20
_MIN_MEMORY_LIMIT_BYTES: Final = 4 << 30


def import_model(data: bytes, options: ImportOptions) -> BuiltModel:
    """Build a trainable .tflite and its card from an ordinary .tflite. The same arguments give the same card.

    Args:
        data: the ordinary file, with float32, float16, int8 or uint8 weights.
        options: what to train in the file.

    Returns:
        The model, with notes on what the importer chose and what the converter had removed from the original.

    Raises:
        CannotBuildError: the file is corrupt, cannot be trained, or does not fit the options.
    """
    seconds = int(
        (_BASE_CPU_LIMIT_SECONDS + _CPU_LIMIT_SECONDS_PER_MODEL_MB * len(data) / 1e6) * max(options.batch_size / 16, 1)
    )
    with tempfile.TemporaryDirectory(prefix="fleetfed-import-") as directory:
        result_file = Path(directory, "answer")
        process = subprocess.run(
            (sys.executable, "-P", "-m", __name__, str(result_file), str(seconds)),
            input=pickle.dumps((data, options)),
            capture_output=True,
            # OpenBLAS's idle threads busy-wait, which would count toward the CPU time limit.
            env=os.environ | {"OPENBLAS_NUM_THREADS": "1"},
            check=False,
        )
        if process.returncode:
            raise CannotBuildError(options.name, [_describe_crash(process.returncode, process.stderr, seconds)])
        for line in dict.fromkeys(process.stderr.decode(errors="replace").splitlines()[:_MAX_LOGGED_STDERR_LINES]):
            # The runtime quotes names from the file, which may hold control characters.
            _log.warning("the importer printed %r", line[:300])
        result = pickle.loads(result_file.read_bytes())  # noqa: S301 - our own child wrote it
    if isinstance(result, BuiltModel):
        return result
    raise CannotBuildError(options.name, result)


def _describe_crash(code: int, log: bytes, seconds: int) -> Problem:
    if code == -signal.SIGXCPU:
        return Problem(
            f"the import took more than {seconds} s of CPU time", "check the file, or use a smaller --batch-size"
        )
    if code == -signal.SIGKILL:
        return Problem(
            "the import was killed, probably for lack of memory", "use a smaller --batch-size, or --last-layers"
        )
    if code < 0:
        return Problem(f"it crashed the TFLite runtime ({signal.strsignal(-code)})", "copy or convert the model again")
    last_line = log.decode(errors="replace").strip().rpartition("\n")[2]
    return Problem(f"the importer failed ({last_line[:300]!r})", "check the installation")


def _set_resource_limits(seconds: int) -> None:
    memory = max(os.sysconf("SC_PHYS_PAGES") * os.sysconf("SC_PAGE_SIZE") // 2, _MIN_MEMORY_LIMIT_BYTES)
    for kind, limit in ((resource.RLIMIT_CPU, seconds), (resource.RLIMIT_AS, memory), (resource.RLIMIT_CORE, 0)):
        # Setting a limit fails if the user's hard limit is lower, and for the address space on macOS.
        with contextlib.suppress(ValueError, OSError):
            resource.setrlimit(kind, (limit, resource.getrlimit(kind)[1]))


def try_import(data: bytes, options: ImportOptions) -> BuiltModel | list[Problem]:
    """Import in this process. Return the model, or the problems that prevent the import."""
    from fleetfed.models.importer.build import build

    try:
        with gc_disabled():
            return build(data, options)
    except CannotBuildError as error:
        return list(error.problems)
    except FleetFedError as error:
        description, _, remedy = str(error).partition(". ")
        return [Problem(description, remedy[:1].lower() + remedy[1:] or "check the file and the options")]
    except MemoryError:
        return [Problem("the import ran out of memory", "check the file, or use a smaller --batch-size")]
    # The runtime accepts some inconsistent files, on which any step can fail.
    except Exception as error:  # noqa: BLE001
        remedy = "copy or convert the model again. If it runs in your application, please report this as a bug"
        return [Problem(f"the file is inconsistent ({reason_of(error)!r})", remedy)]


if __name__ == "__main__":
    _set_resource_limits(int(sys.argv[2]))
    Path(sys.argv[1]).write_bytes(pickle.dumps(try_import(*pickle.load(sys.stdin.buffer))))  # noqa: S301
