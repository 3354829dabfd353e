"""The runtime's notes are kept off stderr, and nothing else."""

from __future__ import annotations

import os
from concurrent.futures import ThreadPoolExecutor

from fleetfed.shared.model.runtime import silent_stderr


def test_concurrent_silent_stderr_calls_restore_stderr() -> None:
    def silence(_: int) -> None:
        with silent_stderr():
            os.write(2, b"a note")

    before = os.fstat(2)
    with ThreadPoolExecutor(4) as threads:
        list(threads.map(silence, range(2000)))
    assert os.path.samestat(before, os.fstat(2))
