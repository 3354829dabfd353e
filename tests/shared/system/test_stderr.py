"""Only harmless lines are kept off stderr."""

from __future__ import annotations

import os
import re
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress

import pytest

from fleetfed.shared.system.stderr import filtered_stderr

HARMLESS = re.compile("^INFO")


def test_unknown_line_is_passed_on_even_if_the_block_fails(capfd: pytest.CaptureFixture[str]) -> None:
    with suppress(KeyError), filtered_stderr(HARMLESS) as kept:
        os.write(2, b"INFO: started\nError in cpuinfo\n")
        raise KeyError
    assert capfd.readouterr().err == "Error in cpuinfo\n"
    assert kept == ["Error in cpuinfo"]


def test_concurrent_filters_lose_no_line_and_restore_stderr(capfd: pytest.CaptureFixture[str]) -> None:
    def write(number: int) -> None:
        with filtered_stderr(HARMLESS):
            os.write(2, b"INFO\n%d\n" % number)

    before = os.fstat(2)
    with ThreadPoolExecutor(4) as threads:
        list(threads.map(write, range(500)))
    assert os.path.samestat(before, os.fstat(2))
    assert sorted(map(int, capfd.readouterr().err.split())) == list(range(500))
