"""Covers one round with one death at every step of it: of a gateway or the coordinator, before and after a write."""

from __future__ import annotations

import itertools
from collections.abc import Iterator

import pytest

from tests.simulation.ops import (
    After,
    CrashCoordinator,
    CrashGateway,
    Deliver,
    DeliverAll,
    Op,
    StartRound,
    all_train,
)
from tests.simulation.setting import PLAIN, SECURE, SOAK, Setting
from tests.simulation.world import world

STEPS = {PLAIN: 170, SECURE: 180}
"""Messages, writes and other work from the end of training to the end of the round, at most; fewer where the dice have
it."""

pytestmark = pytest.mark.timeout(1800)


def deaths(setting: Setting, stride: int, offset: int = 0) -> Iterator[tuple[Op, ...]]:
    """Operations with one death, ``stride`` deaths apart."""
    trained = (StartRound(), DeliverAll(), *all_train(setting))
    who: list[Op] = [CrashGateway(number + 1, after) for number in range(len(setting.gateways)) for after in After]
    who += [CrashCoordinator(after) for after in After]
    every = itertools.product(range(STEPS[setting]), who)
    for step, death in itertools.islice(every, offset, None, stride):
        yield (*trained, Deliver(step, seed=step % 5), death, DeliverAll(seed=step))


def check(setting: Setting, operations: tuple[Op, ...]) -> None:
    with world(setting) as made:
        made.run(operations)
        made.finish()
        assert {number: total.count for number, total in made.sums.items()} == {1: setting.size}, operations


@pytest.mark.parametrize("setting", STEPS, ids=["plain", "secure"])
@pytest.mark.long
def test_round_completes_within_the_expected_number_of_delivery_steps(setting: Setting) -> None:
    with world(setting) as made:
        made.run([StartRound(), DeliverAll(), *all_train(setting), Deliver(STEPS[setting])])
        assert made.sums


# The strides are primes, so that they meet different members and both kinds of death.
@pytest.mark.slow
@pytest.mark.smoke
@pytest.mark.parametrize("setting", STEPS, ids=["plain", "secure"])
def test_invariants_hold_after_a_crash_at_a_few_sampled_steps(setting: Setting) -> None:
    for operations in deaths(setting, 499):
        check(setting, operations)


@pytest.mark.slow
@pytest.mark.timeout(7200)
@pytest.mark.parametrize("setting", STEPS, ids=["plain", "secure"])
def test_invariants_hold_after_a_crash_at_many_steps(setting: Setting) -> None:
    for operations in deaths(setting, (1 if setting is PLAIN else 3) * (1 if SOAK else 29)):
        check(setting, operations)
