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

SECONDS = 120.0
"""Time limit for two training steps and a few other calls."""
_passed: Final[set[bytes]] = set()


def check_runs(file: bytes, card: ModelCard, *, scratch: Path) -> None:
    """Run every signature of a file, unless that was done before. A file without signatures passes.

    Args:
        file, card: The model.
        scratch: A directory with room for the file.

    Raises:
        ConfigError: The runtime reports an error, crashes, or takes more than `SECONDS`.
        OSError: The disk is full, or no process can be started.
    """
    encoded = card.encode()
    # Not the graph's hash: the publisher's card may call any part of the graph a weight.
    both = hashlib.sha256(file + encoded).digest()
    if not card.signatures or both in _passed:
        return
    with tempfile.TemporaryDirectory(prefix="probe-", dir=scratch) as directory:
        paths = Path(directory, "model.tflite"), Path(directory, "model.card")
        paths[0].write_bytes(file)
        paths[1].write_bytes(encoded)
        command = [sys.executable, "-P", "-m", "fleetfed.shared.model.probe", *map(str, paths)]
        try:
            done = subprocess.run(command, stdin=subprocess.DEVNULL, capture_output=True, timeout=SECONDS, check=False)
        except subprocess.TimeoutExpired:
            problem = f"model {card.name} did not finish a test run within {SECONDS:g} s"
        else:
            if not done.returncode:
                if done.stderr:
                    said = done.stderr.decode(errors="replace").strip()
                    _log.warning("the test run of model %s printed %r", card.name, said[:500])
                _passed.add(both)
                return
            problem = done.stderr.decode(errors="replace").strip().rpartition("\n")[2][:500]
            if done.returncode < 0:
                problem = f"model {card.name} crashed the TFLite runtime: {signal.strsignal(-done.returncode)}"
    raise ConfigError(f"{problem}. The model was not published. Build it again with `fleetfed model build`")
