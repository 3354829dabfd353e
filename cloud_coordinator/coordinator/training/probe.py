"""Run a model file in a child process before the coordinator or any device loads it."""

from __future__ import annotations

import hashlib
import logging
import signal
import subprocess
import sys
import tempfile
from pathlib import Path
from typing import Final

from fleetfed.shared.errors import ConfigError
from fleetfed.shared.model.card import ModelCard

_log = logging.getLogger(__name__)

PROBE_TIMEOUT_SECONDS = 120.0
"""The time limit for the test run, which makes two training steps and a few other calls."""
_passed_digests: Final[set[bytes]] = set()


def check_runs(file: bytes, card: ModelCard, *, scratch: Path) -> None:
    """Run every signature of a file, unless that was done before. A file without signatures passes.

    Args:
        file, card: The model.
        scratch: A directory with room for the file.

    Raises:
        ConfigError: The runtime reports an error, crashes, or takes more than `PROBE_TIMEOUT_SECONDS`.
        OSError: The disk is full, or no process can be started.
    """
    encoded = card.encode()
    # Hash the whole file. The graph's hash is not enough, because the publisher's card may declare any part of the
    # graph a weight.
    digest = hashlib.sha256(file + encoded).digest()
    if not card.signatures or digest in _passed_digests:
        return
    with tempfile.TemporaryDirectory(prefix="probe-", dir=scratch) as directory:
        paths = Path(directory, "model.tflite"), Path(directory, "model.card")
        paths[0].write_bytes(file)
        paths[1].write_bytes(encoded)
        command = [sys.executable, "-P", "-m", "fleetfed.shared.model.probe", *map(str, paths)]
        try:
            process = subprocess.run(
                command, stdin=subprocess.DEVNULL, capture_output=True, timeout=PROBE_TIMEOUT_SECONDS, check=False
            )
        except subprocess.TimeoutExpired:
            problem = f"model {card.name} did not finish a test run within {PROBE_TIMEOUT_SECONDS:g} s"
        else:
            if not process.returncode:
                if process.stderr:
                    stderr = process.stderr.decode(errors="replace").strip()
                    _log.warning("the test run of model %s printed %r", card.name, stderr[:500])
                _passed_digests.add(digest)
                return
            problem = process.stderr.decode(errors="replace").strip().rpartition("\n")[2][:500]
            if process.returncode < 0:
                problem = f"model {card.name} crashed the TFLite runtime: {signal.strsignal(-process.returncode)}"
    raise ConfigError(f"{problem}. The model was not published. Build it again with `fleetfed model build`")
