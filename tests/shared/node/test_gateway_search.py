"""When a member without a gateway asks the hub."""

from __future__ import annotations

import random
from itertools import pairwise

from fleetfed.shared.node.gateway_search import GatewaySearch

HOUR_SECONDS = 3600


def questions(seconds: int, *, seed: int = 1, present: range = range(0)) -> list[int]:
    search = GatewaySearch(random.Random(seed))
    return [now for now in range(0, seconds, 5) if search.is_due(has_gateway=now in present, now=1000 * now)]


def test_first_question_follows_a_minute_and_members_do_not_ask_together() -> None:
    first = {questions(100, seed=seed)[0] for seed in range(20)}
    assert len(first) > 1
    assert 60 <= min(first) <= max(first) <= 70


def test_pauses_start_within_a_minute_and_grow_to_an_hour() -> None:
    times = questions(24 * HOUR_SECONDS)
    pauses = [later - earlier for earlier, later in pairwise(times)]
    assert max(pauses[:2]) <= 65
    assert all(HOUR_SECONDS / 2 <= pause <= HOUR_SECONDS + 5 for pause in pauses[-10:])
    assert len(times) < 55


def test_gateway_that_returns_within_a_minute_causes_no_question() -> None:
    assert questions(HOUR_SECONDS, present=range(0, HOUR_SECONDS, 55)) == []
