"""The result rows of `fleetfed broker check`."""

from __future__ import annotations

from dataclasses import dataclass
from enum import StrEnum


class Result(StrEnum):
    """The result of one check. Only `FAILED` makes the command fail."""

    PASSED = "passed"
    FAILED = "failed"
    MISSING = "missing"
    """The broker lacks an optional feature."""
    NOT_TESTED = "not tested"


@dataclass(frozen=True, slots=True)
class Finding:
    """One row of the result table.

    Attributes:
        check: the name of the check.
        result: see `Result`.
        found: the evidence, or why there is none.
        fix: the setting that fixes a failure.
    """

    check: str
    result: Result
    found: str
    fix: str = ""
