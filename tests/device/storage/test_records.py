"""The records that a device keeps of its answers."""

from __future__ import annotations

from typing import Any

import pytest
from fleetfed_testing.device_driver import answer

from fleetfed.device.storage.records import AnswerKind, AnswerOutcome


@pytest.mark.parametrize(
    ("facts", "undecided"),
    [
        ({"outcome": AnswerOutcome.ACCEPTED}, True),
        ({"outcome": AnswerOutcome.UNANSWERED}, True),
        ({"outcome": AnswerOutcome.ACCEPTED, "version": 2}, False),
        ({"outcome": AnswerOutcome.UNANSWERED, "reason": "late"}, False),
        ({"outcome": AnswerOutcome.PENDING}, False),
        ({"outcome": AnswerOutcome.REJECTED}, False),
        ({"outcome": AnswerOutcome.VOID}, False),
    ],
)
def test_an_update_is_undecided_until_a_version_or_a_reason_is_known(facts: dict[str, Any], undecided: bool) -> None:
    assert answer(1, **facts).undecided is undecided
    assert not answer(1, AnswerKind.DECLINE, **facts).undecided
