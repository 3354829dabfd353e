"""Run every suite for `make test-all`, and write a table of the results to ``runs/test-all.txt``.

Each suite is a target of the Makefile; its output is in ``runs/test-all/``. The run fails if a test fails, and also if
a suite passes no test, so that a machine without containers cannot report success.

With suites as arguments, only those run. The table keeps the earlier results of the others, each with its commit.
With ``--since``, the suites that the changes cannot reach are left out; see `tests.reach`.
The exit status covers only the suites that ran. The table's last line says PASSED only if every suite has passed or is
not reached.
"""

from __future__ import annotations

import argparse
import json
import os
import platform
import re
import shlex
import subprocess
import sys
import time
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, field
from pathlib import Path
from typing import Final
from xml.etree import ElementTree

from tests.reach import changed_paths, reached_suites

ROOT: Final = Path(__file__).parents[1]
LOGS: Final = ROOT / "runs" / "test-all"
CHECKS: Final = ("lint", "types", "docs")
"""Targets that pass or fail as a whole."""
LANES: Final = (
    (*CHECKS, "test-fresh", "test-rest", "test-slow"),
    ("test-builder", "test-tflite-runtime", "test-arm", "test-executors", "test-torch", "test-wheel"),
    ("test-ansible", "test-containers", "test-kubernetes"),
    ("test-acceptance", "test-packages", "test-converters"),
)
"""The lanes run side by side. Only one has suites that use every core: two of them would starve each other's tests.

The acceptance and package tests share a container network, so they must stay in one lane.
"""


@dataclass
class Result:
    """The outcome of one suite; ``skipped`` counts tests by reason."""

    suite: str
    commit: str
    minutes: float
    passed: int = 0
    failed: int = 0
    skipped: Counter[str] = field(default_factory=Counter)

    @property
    def is_good(self) -> bool:
        return self.passed > 0 and not self.failed

    def lines(self) -> list[str]:
        counts = f"{self.passed:>7} {self.failed:>7} {self.skipped.total():>8} {self.minutes:>8.1f}  {self.commit}"
        reasons = [f"    {count} skipped: {reason}" for reason, count in self.skipped.most_common()]
        return [f"{self.suite:<20} {counts}{'' if self.is_good else f'  see runs/test-all/{self.suite}.log'}", *reasons]

    def save(self) -> None:
        (LOGS / f"{self.suite}.json").write_text(json.dumps(vars(self)))

    @classmethod
    def load(cls, suite: str) -> Result:
        """Return the latest result of a suite. One that has not run to its end has passed no test."""
        try:
            saved = json.loads((LOGS / f"{suite}.json").read_text())
        except FileNotFoundError:
            return cls(suite, "not run", 0.0)
        saved["skipped"] = Counter(saved["skipped"])
        return cls(**saved)


def run(suite: str) -> None:
    describe = ["git", "describe", "--always", "--dirty", "--exclude=*"]
    commit = subprocess.run(describe, cwd=ROOT, capture_output=True, text=True, check=False).stdout.strip()
    report, began = LOGS / f"{suite}.xml", time.monotonic()
    report.unlink(missing_ok=True)
    options = {"PYTEST_ADDOPTS": shlex.join([f"--junitxml={report}", "--durations=25", "--timeout=1800"])}
    # Each lane has only a part of the machine, so the ceilings of waits are higher.
    options["FLEETFED_PATIENCE"] = os.environ.get("FLEETFED_PATIENCE", "300")
    with (LOGS / f"{suite}.log").open("w") as log:
        done = subprocess.run(["make", suite], cwd=ROOT, env=os.environ | options, stdout=log, stderr=log, check=False)
    minutes = (time.monotonic() - began) / 60
    result = Result(suite, commit or "unknown", minutes, passed=int(suite in CHECKS and not done.returncode))
    for case in ElementTree.parse(report).iter("testcase") if report.exists() else ():
        # The report has an entry without a name or an outcome for a test that was interrupted.
        if "name" not in case.attrib or case.find("failure") is not None or case.find("error") is not None:
            result.failed += 1
        elif (skip := case.find("skipped")) is not None:
            result.skipped[_reason(skip)] += 1
        else:
            result.passed += 1
    if done.returncode:
        result.failed = max(result.failed, 1)
    print(result.lines()[0], flush=True)
    result.save()


def _reason(skip: ElementTree.Element) -> str:
    # For a module that is skipped as a whole, the message is always the same, and the reason is in the text.
    found = re.search(r"Skipped: (.*)['\"]\)$", skip.text or "")
    return found[1] if found else skip.get("message", "")


def _select(arguments: list[str], suites: list[str]) -> tuple[list[str], set[str]]:
    """Return the suites to run now, and those that must have passed."""
    parser = argparse.ArgumentParser(prog="make test-all")
    parser.add_argument("suites", nargs="*")
    parser.add_argument("--since", metavar="COMMIT")
    options = parser.parse_args(arguments)
    if not set(options.suites) <= set(suites):
        sys.exit(f"unknown suite in {' '.join(options.suites)}: expected some of {' '.join(suites)}")
    required = set(suites)
    if options.since is not None:
        try:
            required = reached_suites(changed_paths(ROOT, options.since))
        except ValueError as error:
            sys.exit(str(error))
    wanted = options.suites or [suite for suite in suites if suite in required]
    return wanted, required | set(wanted)


def main(arguments: list[str]) -> int:
    suites = [suite for lane in LANES for suite in lane]
    wanted, required = _select(arguments, suites)
    LOGS.mkdir(parents=True, exist_ok=True)
    for suite in wanted:
        (LOGS / f"{suite}.json").unlink(missing_ok=True)

    def run_lane(lane: tuple[str, ...]) -> None:
        for suite in lane:
            if suite in wanted:
                run(suite)

    began = time.monotonic()
    with ThreadPoolExecutor(len(LANES)) as pool:
        list(pool.map(run_lane, LANES))
    minutes = (time.monotonic() - began) / 60
    results = [Result.load(suite) for suite in suites if suite in required]
    good = all(result.is_good for result in results)
    machine = f"Python {platform.python_version()}, {os.cpu_count()} cores ({platform.machine()})"
    table = [
        machine,
        f"{'suite':<20} {'passed':>7} {'failed':>7} {'skipped':>8} {'minutes':>8}  commit",
        *(line for result in results for line in result.lines()),
        *(f"{suite:<20} not reached" for suite in suites if suite not in required),
        f"{'PASSED' if good else 'FAILED'}. The latest run had {len(wanted)} suites, and took {minutes:.0f} minutes.",
    ]
    text = "\n".join(table) + "\n"
    LOGS.with_suffix(".txt").write_text(text)
    print(f"\n{text}", end="")
    return 0 if all(result.is_good for result in results if result.suite in wanted) else 1


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
