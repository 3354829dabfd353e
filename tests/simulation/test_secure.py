"""Covers masked rounds in scenarios typed by hand: every kind of fault by itself, and the rules of these rounds."""

from __future__ import annotations

import pytest

from tests.simulation.checks import secrets_on_disk
from tests.simulation.ops import (
    AbortRound,
    AdvanceTime,
    BrokerCrash,
    CrashCoordinator,
    CrashDevice,
    CrashGateway,
    Deliver,
    DeliverAll,
    DeviceTrains,
    Duplicate,
    Op,
    PartitionSite,
    ReplayOld,
    Restart,
    RevokeDevice,
    SleepDevice,
    StartRound,
    all_train,
)
from tests.simulation.setting import SECURE
from tests.simulation.world import world

pytestmark = [pytest.mark.slow, pytest.mark.smoke, pytest.mark.timeout(1800)]


def play(*operations: Op) -> dict[int, int]:
    """Run operations, heal, check; returns the contributors of every round that was committed."""
    with world(SECURE) as made:
        made.run(operations)
        made.finish()
        return {number: total.count for number, total in made.sums.items()}


def trained() -> tuple[Op, ...]:
    """A round whose updates are ready to leave."""
    return StartRound(), DeliverAll(), *all_train(SECURE)


def test_fault_free_secure_round_counts_every_device_once_and_erases_its_keys() -> None:
    with world(SECURE) as made:
        made.run([*trained(), Deliver(20)])
        # The last check of every run finds what it looks for, as long as it is there.
        assert {path.split("/")[0] for path in secrets_on_disk(made)} == {"c-main", "g-1", "g-2", "g-3"}
        made.finish()
        assert {number: total.count for number, total in made.sums.items()} == {1: SECURE.size}


def test_secure_round_tolerates_duplicated_and_replayed_messages() -> None:
    twice = [Duplicate(f"g-{gateway}", which) for gateway in (1, 2, 3) for which in range(20)]
    past = [ReplayOld(which) for which in range(0, 400, 9)]
    steps = (*trained(), DeliverAll(), *twice, DeliverAll(), *past, DeliverAll())
    assert play(*steps) == {1: SECURE.size}


def test_site_below_the_minimum_cohort_is_excluded_from_the_sum() -> None:
    steps = (StartRound(), DeliverAll(), SleepDevice(3), *all_train(SECURE), DeliverAll(), AdvanceTime(61_000))
    assert play(*steps, DeliverAll()) == {1: 5}


def test_site_of_three_devices_contributes_despite_one_dropout() -> None:
    steps = (StartRound(), DeliverAll(), SleepDevice(4), *all_train(SECURE), DeliverAll(), AdvanceTime(61_000))
    assert play(*steps, DeliverAll()) == {1: 6}


def test_no_sum_is_revealed_if_every_site_is_below_the_minimum_cohort() -> None:
    alone = [SleepDevice(number) for number in (1, 3, 4, 5)]
    with world(SECURE) as made:
        made.run([StartRound(), DeliverAll(), *alone, *all_train(SECURE), DeliverAll(), AdvanceTime(121_000)])
        made.run([DeliverAll()])
        assert not made.sums
        assert not any(message.topic.endswith("/reveal") for _, message in made.ledger.history)
        made.finish()


def test_revocation_that_drops_a_site_below_the_minimum_excludes_the_site() -> None:
    steps = (StartRound(), DeliverAll(), DeviceTrains(6), DeliverAll(), RevokeDevice(6), DeliverAll())
    assert play(*steps, *all_train(SECURE), DeliverAll()) == {1: 5}


def test_aborted_secure_round_erases_its_keys() -> None:
    assert play(*trained(), Deliver(25), AbortRound(), DeliverAll()) == {}


def test_site_partitioned_past_the_round_expiry_erases_its_key() -> None:
    steps = (StartRound(), DeliverAll(), PartitionSite(1), *all_train(SECURE), DeliverAll(), AdvanceTime(121_000))
    assert play(*steps, DeliverAll()) == {1: 3}


@pytest.mark.parametrize("lose", [False, True])
@pytest.mark.parametrize("broker", [0, 1])
def test_secure_round_counts_all_devices_after_a_broker_crash(broker: int, lose: bool) -> None:
    assert play(*trained(), Deliver(30), BrokerCrash(broker, lose)) == {1: 7}


@pytest.mark.parametrize("step", [1, 4, 7])
def test_secure_round_counts_all_devices_after_a_device_crash(step: int) -> None:
    crash = CrashDevice(1, step=step, lossy=True)
    assert play(StartRound(), DeliverAll(), crash, *all_train(SECURE), Deliver(4), Restart("d-1")) == {1: 7}


def test_secure_round_counts_all_devices_after_all_servers_crash_at_once() -> None:
    crashes = (CrashCoordinator(), CrashGateway(1), CrashGateway(2), CrashGateway(3))
    wake = [Restart(name) for name in ("g-2", "g-1", "g-3", "c-main")]
    for progress in (30, 60):
        steps = (*trained(), Deliver(progress, seed=progress), *crashes, *wake)
        assert play(*steps) == {1: 7}
