"""Keep a new release unless it fails a check that the old one passes.

A release's `fleetfed join` points the units at that release and checks them. A rollback runs the old `join`.
"""

from __future__ import annotations

import json
import subprocess
import sys
from collections.abc import Callable, Sequence
from pathlib import Path

from fleetfed.cli.join.outcome import DRY_RUN_JOBS, SELF_CONTAINED_CHECKS, Check, Outcome
from fleetfed.shared.control.errors import CommandFailedError
from fleetfed.shared.system import console

Outcomes = dict[str, Outcome]
"""The outcome of each service, by its name."""
_Problems = dict[tuple[str, str], str]
"""Maps (service, check name) to the check's problem, or to "" if it passed."""


def upgrade(
    try_new: Callable[[], Outcomes], start_new: Callable[[], Outcomes], start_old: Callable[[bool], Outcomes]
) -> Outcomes:
    """Switch the services to the new release, and return its outcomes.

    Args:
        try_new: Runs the new release's trials, while the services still run from the old one.
        start_new: Runs the services from the new release, and checks them.
        start_old: Runs the services from the old release, and checks them. With True, it waits as ``start_new`` does.

    Raises:
        CommandFailedError: The new release is worse. The services run from the old one again.
    """
    before = _problems(start_old(False))
    regressions = {}
    for key, problem in _failed(try_new(), before).items():
        # A dry run cannot fail from an outage, so its failure is a regression unless the old release fails it too.
        is_unexcused = _check_of(key) in DRY_RUN_JOBS and key not in before
        if is_unexcused or (_is_self_contained(key) and before.get(key) == ""):
            regressions[key] = problem
    if regressions:
        raise CommandFailedError(f"not switched, because {_describe(regressions)}")

    try:
        outcomes, regressions = _compare(before, start_new, start_old)
    except BaseException:
        start_old(False)
        raise
    if regressions:
        raise CommandFailedError(f"rolled back, because {_describe(regressions)}")
    return outcomes


def _describe(regressions: _Problems) -> str:
    details = "; ".join(f"{service} {check}: {problem}" for (service, check), problem in regressions.items())
    return f"this release fails checks that the old one passes: {details}"


def _compare(
    before: _Problems, start_new: Callable[[], Outcomes], start_old: Callable[[bool], Outcomes]
) -> tuple[Outcomes, _Problems]:
    """Return the new release's outcomes and its regressions. If there are any, the old release is running."""
    outcomes = start_new()
    failed = _failed(outcomes, before)
    if all(_is_excused(key, before) for key in failed):
        return outcomes, {}

    # Check the old release again, because an outage may have begun since its first check.
    after = _problems(start_old(True)) or before
    required = _required_checks(before, after, failed)
    regressions = {key: problem for key, problem in failed.items() if key in required}
    if any(map(_is_self_contained, regressions)):
        return outcomes, regressions

    # An outage may also have ended, so the new release gets a second chance.
    outcomes = start_new()
    regressions = {key: problem for key, problem in _failed(outcomes, before).items() if key in required}
    if regressions:
        start_old(False)
    return outcomes, regressions


def _is_excused(key: tuple[str, str], before: _Problems) -> bool:
    """Return whether the new release may fail a check, because the old one failed it too."""
    _, check = key
    # A failed connection is never excused, because a machine that stays offline cannot be repaired remotely.
    return check != Check.CONNECTION and bool(before.get(key))


def _required_checks(before: _Problems, after: _Problems, failed: _Problems) -> set[tuple[str, str]]:
    """Return the checks that the new release must pass, from the old one's results before and after the switch."""
    required = {key for key, problem in after.items() if not problem}
    # Also require what passed before the switch: the new release may have broken something that both releases need.
    for key, problem in before.items():
        if not problem and _is_self_contained(key):
            required.add(key)
    if not after:
        # The old release reported nothing, so it cannot excuse any failure.
        required.update(key for key in failed if _is_self_contained(key))
    return required


def _problems(outcomes: Outcomes) -> _Problems:
    problems = {}
    for service, outcome in outcomes.items():
        for check, problem in outcome.checks.items():
            problems[service, check] = problem
    return problems


def _failed(outcomes: Outcomes, before: _Problems) -> _Problems:
    """Return the failed checks, and the jobs that the old release passed and the new one did not even try."""
    problems = _problems(outcomes)
    failed = {key: problem for key, problem in problems.items() if problem}
    for (service, name), problem in before.items():
        if problem or (service, name) in problems:
            continue
        check = _check_of((service, name))
        task = name.removesuffix(check)
        if check == Check.TRAINING and problems.get((service, task + Check.DATA)) == "":
            failed[service, name] = "the data is usable, but this release finds no model that it can read"
        elif check in DRY_RUN_JOBS and problems.get((service, task + Check.RUNTIME)) == "":
            failed[service, name] = "this release did not try it"
    return failed


def _check_of(key: tuple[str, str]) -> str:
    """Return the name of a check without its task."""
    _, name = key
    _, _, check = name.rpartition("/")
    return check


def _is_self_contained(key: tuple[str, str]) -> bool:
    return _check_of(key) in SELF_CONTAINED_CHECKS


def run_join(program: Path, arguments: Sequence[str]) -> Outcomes:
    """Run another release's `fleetfed join`, and return its outcomes. They are empty if it prints no report."""
    command = [str(program), "join", "--json", *arguments]
    try:
        process = subprocess.run(
            command, stdin=subprocess.DEVNULL, capture_output=True, text=True, errors="replace", check=False
        )
    except OSError as error:
        detail = str(error)
    else:
        try:
            rows = json.loads(process.stdout)["services"]
            return {row["service"]: Outcome(row["checks"]) for row in rows}
        except (ValueError, KeyError, TypeError):
            detail = (process.stdout + process.stderr).strip()[-500:]
    console.print_lines(f"warning: the old release could not start the services: {detail}", file=sys.stderr)
    return {}
