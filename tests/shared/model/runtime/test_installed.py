"""The runtime says whether it uses XNNPACK, and its complaints reach the log."""

from __future__ import annotations

import subprocess
import sys

import pytest
from fleetfed_testing.runtime_report import DESCRIBE_RUNTIME

INFER_TWICE = """
from fleetfed.models import zoo
from fleetfed.shared.model.runtime.interpreter import Model
from fleetfed.shared.model.probe import random_examples

built = zoo.load("digits")
for _ in range(2):
    Model(built.data, built.card).infer(random_examples(built.card, 1))
"""
COMMAND = (sys.executable, "-c", INFER_TWICE + DESCRIBE_RUNTIME)


@pytest.mark.long
def test_working_xnnpack_is_reported_and_prints_nothing() -> None:
    done = subprocess.run(COMMAND, capture_output=True, text=True, check=True)
    assert done.stdout.endswith("; XNNPACK is in use\n")
    assert done.stderr == ""


@pytest.mark.long
def test_hidden_cpuinfo_causes_one_warning_next_to_the_runtimes_own_error() -> None:
    script = """exec unshare -rmpf sh -c 'mount -t proc -o subset=pid proc /proc && exec "$@"' - "$@" """
    confined = ("sh", "-c", script, "-")
    if subprocess.run([*confined, "true"], capture_output=True, check=False).returncode:
        pytest.skip("needs user namespaces in which /proc can be mounted")
    done = subprocess.run([*confined, *COMMAND], capture_output=True, text=True, check=True)
    assert "warning: XNNPACK cannot start" in done.stdout
    assert done.stderr.count("XNNPACK cannot start") == 1
    assert "Error in cpuinfo" in done.stderr
