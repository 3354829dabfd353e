"""Run every suite for `make test-all`, and write a table of the results to ``runs/test-all.txt``.

Each suite is a target of the Makefile; its output is in ``runs/test-all/``. The run fails if a test fails, and also if
a suite passes no test, so that a machine without containers cannot report success.

With suites as arguments, only those run. With ``--since``, those run that the changes since a commit reach, unless they
have passed since then; see `tests.reach`. The table keeps each suite's latest result, with its commit and its time.
The exit status covers only the suites that ran. The table's last line says PASSED only if no suite has failed, and if
each one that is needed has passed on files that no later change reaches.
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

from tests.changes import changed_paths, describe, snapshot
from tests.reach import reached_suites

ROOT: Final = Path(__file__).parents[1]
LOGS: Final = ROOT / "runs" / "test-all"
CHECKS: Final = ("lint", "types", "docs")
"""Targets that pass or fail as a whole."""
LANES: Final = (
    (*CHECKS, "test-fresh", "test-rest", "test-slow"),
    ("test-builder", "test-tflite-runtime"),
    ("test-arm", "test-executors", "test-torch", "test-wheel"),
    ("test-ansible", "test-containers", "test-kubernetes"),
    ("test-acceptance", "test-packages", "test-converters"),
)
"""The lanes run side by side. Only one has suites that use every core: two of them would starve each other's tests.

The acceptance and package tests share a container network, so they must stay in one lane.
"""
_WRITER_BY_READER: Final = {"test-rest": "test-fresh", "test-tflite-runtime": "test-builder"}
"""These suites read the files that another one writes, so they are repeated with it."""


@dataclass
class Result:
    """The outcome of one suite; ``skipped`` counts tests by reason, and ``tree`` is the `snapshot` that it ran on."""

    suite: str
    commit: str
    minutes: float
    tree: str = ""
    passed: int = 0
    failed: int = 0
    skipped: Counter[str] = field(default_factory=Counter)

    @property
    def is_good(self) -> bool:
        return self.passed > 0 and not self.failed

    def holds_for(self, tree: str) -> bool:
        """Return whether the suite has run, and no change from its files to this `snapshot` reaches it."""
        try:
            return self.suite not in reached_suites(changed_paths(ROOT, self.tree, tree))
        except ValueError:
            return False

    def lines(self, *, is_outdated: bool = False) -> list[str]:
        counts = f"{self.passed:>7} {self.failed:>7} {self.skipped.total():>8} {self.minutes:>8.1f}  {self.commit}"
        if not self.is_good:
            counts += f"  see runs/test-all/{self.suite}.log"
        elif is_outdated:
            counts += "  outdated: later changes reach it"
        reasons = [f"    {count} skipped: {reason}" for reason, count in self.skipped.most_common()]
        return [f"{self.suite:<20} {counts}", *reasons]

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
    tree = snapshot(ROOT)
    commit = describe(ROOT, tree)
    report, began = LOGS / f"{suite}.xml", time.monotonic()
    report.unlink(missing_ok=True)
    options = {"PYTEST_ADDOPTS": shlex.join([f"--junitxml={report}", "--durations=25", "--timeout=1800"])}
    # Each lane has only a part of the machine, so the ceilings of waits are higher.
    options["FLEETFED_PATIENCE"] = os.environ.get("FLEETFED_PATIENCE", "300")
    with (LOGS / f"{suite}.log").open("w") as log:
        done = subprocess.run(["make", suite], cwd=ROOT, env=os.environ | options, stdout=log, stderr=log, check=False)
    minutes = (time.monotonic() - began) / 60
    result = Result(suite, commit, minutes, tree, passed=int(suite in CHECKS and not done.returncode))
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


def _select(arguments: list[str], suites: list[str]) -> tuple[list[str], set[str], str]:
    """Return the suites to run now, those that must have passed, and the commit of ``--since``."""
    parser = argparse.ArgumentParser(prog="make test-all")
    parser.add_argument("suites", nargs="*")
    parser.add_argument("--since", metavar="COMMIT")
    options = parser.parse_args(arguments)
    if not set(options.suites) <= set(suites):
        sys.exit(f"unknown suite in {' '.join(options.suites)}: expected some of {' '.join(suites)}")
    try:
        tree = snapshot(ROOT)
    except ValueError as error:
        sys.exit(f"cannot record which files the suites run on: {error}. Run `make test-all` in a git clone")
    if options.since is None:
        return options.suites or suites, set(suites), ""
    try:
        required = reached_suites(changed_paths(ROOT, options.since, tree))
    except ValueError as error:
        sys.exit(f"cannot list the changes since {options.since!r}: {error}. Set SINCE to a commit from `git log`")
    results = [Result.load(suite) for suite in suites]
    # A failure stays in the table until its suite passes, whatever has changed since.
    required |= {result.suite for result in results if result.tree and not result.is_good}
    passed = {result.suite for result in results if result.is_good and result.holds_for(tree)}
    due = required - passed
    due |= {reader for reader, writer in _WRITER_BY_READER.items() if writer in due}
    wanted = options.suites or [suite for suite in suites if suite in due]
    return wanted, required | set(wanted), options.since


def _table(suites: list[str], required: set[str]) -> tuple[list[str], bool]:
    """Return the rows of all suites, and whether each required one has passed on the present files."""
    tree = snapshot(ROOT)
    rows = [f"{'suite':<20} {'passed':>7} {'failed':>7} {'skipped':>8} {'minutes':>8}  commit"]
    is_green = True
    for result in map(Result.load, suites):
        if result.suite not in required:
            rows += result.lines() if result.tree else [f"{result.suite:<20} not reached"]
            continue
        is_outdated = not result.holds_for(tree)
        rows += result.lines(is_outdated=is_outdated)
        is_green &= result.is_good and not is_outdated
    return rows, is_green


def main(arguments: list[str]) -> int:
    suites = [suite for lane in LANES for suite in lane]
    wanted, required, since = _select(arguments, suites)
    LOGS.mkdir(parents=True, exist_ok=True)
    LOGS.with_suffix(".txt").unlink(missing_ok=True)
    # A suite counts as failed until it ends, so that an interrupted run hides nothing.
    tree = snapshot(ROOT)
    for suite in wanted:
        Result(suite, "unfinished", 0.0, tree).save()

    def run_lane(lane: tuple[str, ...]) -> None:
        for suite in lane:
            if suite in wanted:
                run(suite)

    began = time.monotonic()
    with ThreadPoolExecutor(len(LANES)) as pool:
        list(pool.map(run_lane, LANES))
    minutes = (time.monotonic() - began) / 60
    rows, is_green = _table(suites, required)
    verdict = "PASSED" if is_green else "FAILED"
    table = [
        f"Python {platform.python_version()}, {os.cpu_count()} cores ({platform.machine()})",
        *rows,
        *([f"Only the changes since {since} are covered."] if since else []),
        f"{verdict}. The latest run had {len(wanted)} suites, and took {minutes:.0f} minutes.",
    ]
    text = "\n".join(table) + "\n"
    LOGS.with_suffix(".txt").write_text(text)
    print(f"\n{text}", end="")
    return 0 if all(Result.load(suite).is_good for suite in wanted) else 1


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
