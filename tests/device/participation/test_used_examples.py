"""Which examples count as used, for each outcome of their update."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import numpy as np
import pytest
from fleetfed_testing.device_driver import answer
from fleetfed_testing.device_site import Site

from fleetfed.device.participation.used_examples import UsedExamples
from fleetfed.device.storage.records import AnswerKind, AnswerOutcome
from fleetfed.shared.wire.messages import Outcome

COUNTED: dict[str, Any] = {"outcome": AnswerOutcome.ACCEPTED, "version": 5}


@pytest.mark.parametrize(
    ("second", "used", "files"),
    [
        ({"outcome": AnswerOutcome.PENDING}, 1, 2),
        ({"outcome": AnswerOutcome.UNANSWERED}, 1, 2),
        ({"outcome": AnswerOutcome.ACCEPTED}, 2, 2),
        ({"outcome": AnswerOutcome.ACCEPTED, "reason": "result_expired"}, 1, 1),
        ({"outcome": AnswerOutcome.VOID}, 1, 1),
        ({"outcome": AnswerOutcome.REJECTED}, 1, 1),
        ({"outcome": AnswerOutcome.ACCEPTED, "kind": AnswerKind.DECLINE}, 1, 1),
        (COUNTED, 2, 1),
    ],
)
def test_used_examples_follow_the_durable_outcome(
    tmp_path: Path, second: dict[str, Any], used: int, files: int
) -> None:
    # The power failed before the third update was stored. The fourth round was an evaluation.
    for round_ in (1, 2, 3):
        UsedExamples(tmp_path).offer(round_, np.array([round_], np.uint32))
    for _ in range(2):
        found = UsedExamples(tmp_path).settle([answer(1, **COUNTED), answer(2, **second), answer(4, **COUNTED)])
        assert (found.tolist(), len(list(tmp_path.iterdir()))) == ([used], files)


def test_device_that_was_off_when_its_round_aborted_trains_on_the_same_examples(site: Site) -> None:
    text = '[data]\npath = "data.npz"\n[ready]\nnew_examples = 5'
    stop = site.thread(text=text)
    site.publish_model()
    plan, plan_hash = site.next_plan()
    site.update()
    site.gateway.wait(lambda: site.gateway.presence["d-1"].problem == "few_new_examples")
    stop()
    site.gateway.end_round(plan.round, plan_hash, Outcome.ABORTED)
    site.thread(text=text)
    site.gateway.wait(lambda: not site.gateway.presence["d-1"].problem)
    site.next_plan()
    assert site.update(2)[0].fields.round == 2
