"""Covers a child gateway whose sum is lost or slow, in three tiers: the failure costs only that child's subtree."""

from __future__ import annotations

import pytest

from fleetfed.device.storage.records import AnswerOutcome
from tests.simulation.ops import (
    AdvanceTime,
    After,
    CrashCoordinator,
    CrashGateway,
    Deliver,
    DeliverAll,
    Heal,
    LoseReveals,
    Op,
    Restart,
    SleepDevice,
    StartRound,
    all_train,
)
from tests.simulation.setting import GATEWAY_NOISE_TIERS, SECURE_TIERS, TIERS, Setting
from tests.simulation.world import World, world

pytestmark = [pytest.mark.slow, pytest.mark.timeout(1800)]


def committed(setting: Setting, *faults: Op) -> tuple[Op, ...]:
    """A round in which every gateway has its commit. The middle tier then waits for 40 s, and the top for 80 s."""
    return *faults, StartRound(), DeliverAll(), AdvanceTime(250), DeliverAll(), *all_train(setting), DeliverAll()


def wait(seconds: int) -> list[Op]:
    """Time passes, and messages are delivered every five seconds."""
    return [AdvanceTime(5_000), DeliverAll()] * (seconds // 5)


def left_out(fleet: World) -> dict[str, str]:
    """The sites that the last round left out."""
    return dict(fleet.coordinator.coordinator.history[-1].report.get("left_out", {}))


@pytest.mark.parametrize("name", TIERS)
@pytest.mark.parametrize(
    ("child", "sites"), [(4, {"s-4": "g-4"}), (2, {"s-2": "g-2", "s-4": "g-2"})], ids=["leaf", "middle"]
)
def test_lost_sum_costs_only_the_childs_subtree_and_its_devices_are_told(
    name: str, child: int, sites: dict[str, str]
) -> None:
    setting = TIERS[name]
    with world(setting) as fleet:
        fleet.run([*committed(setting, LoseReveals(child)), *wait(15)])
        status = fleet.coordinator.coordinator.status.current()
        assert [missing.member for missing in status.missing] == [f"g-{child}"]
        fleet.run(wait(70))
        assert left_out(fleet) == sites
        fleet.finish()
        assert fleet.sums[1].count == setting.size - 2 * len(sites)
        for device, site in setting.devices.items():
            (answer,) = fleet.devices[device].store.outcomes()
            is_counted = answer.outcome is AnswerOutcome.ACCEPTED
            assert (is_counted, answer.reason) == ((False, "late") if site in sites else (True, "")), device


def test_slow_child_counts_within_its_tiers_share() -> None:
    with world(SECURE_TIERS) as fleet:
        # The child's next attempt is 35 s after the commit.
        fleet.run([*committed(SECURE_TIERS, LoseReveals(4)), *wait(30), Heal(), *wait(5)])
        assert fleet.sums[1].count == SECURE_TIERS.size
        fleet.finish()


def test_later_rounds_wait_less_for_a_failing_child_until_it_returns() -> None:
    with world(SECURE_TIERS) as fleet:
        for seconds in (45, 45, 15):
            fleet.run([*committed(SECURE_TIERS, LoseReveals(4)), *wait(seconds)])
        fleet.run(committed(SECURE_TIERS, Heal()))
        assert [total.count for total in fleet.sums.values()] == [10, 10, 10, 12]
        fleet.finish()


def test_middle_gateway_that_restarts_late_still_counts_without_its_child() -> None:
    with world(SECURE_TIERS) as fleet:
        fleet.run([*committed(SECURE_TIERS, LoseReveals(4)), CrashGateway(2), *wait(65), Restart("g-2"), *wait(20)])
        assert left_out(fleet) == {"s-4": "g-4"}
        fleet.finish()


@pytest.mark.parametrize("step", range(0, 18, 4))
@pytest.mark.parametrize("server", ["g-2", "g-1", "c-main"])
def test_crash_while_a_reveal_leaves_out_a_child_causes_no_second_reveal(server: str, step: int) -> None:
    """The child's sum arrives after the restart, so a second reveal would differ from the first."""
    crash = CrashCoordinator(After.WRITE) if server == "c-main" else CrashGateway(int(server[-1]), After.WRITE)
    with world(GATEWAY_NOISE_TIERS) as fleet:
        fleet.run([*committed(GATEWAY_NOISE_TIERS, LoseReveals(4)), *wait(35), AdvanceTime(5_000)])
        fleet.run([Deliver(step, seed=step), crash, Heal(), Restart(server)])
        fleet.finish()
        assert fleet.sums[1].count in (10, 12)


def test_restarted_parent_remembers_what_its_child_left_out() -> None:
    with world(SECURE_TIERS) as fleet:
        fleet.run([*committed(SECURE_TIERS, LoseReveals(4), LoseReveals(5)), *wait(45)])
        fleet.run([CrashGateway(1), Restart("g-1"), *wait(60)])
        assert left_out(fleet) == {"s-4": "g-4", "s-5": "g-5"}
        fleet.finish()
        assert fleet.sums[1].count == 8


@pytest.mark.parametrize("name", ["plain_tiers", "secure_tiers"])
def test_middle_gateway_without_updates_of_its_own_names_its_failing_child(name: str) -> None:
    setting = TIERS[name]
    with world(setting) as fleet:
        fleet.run([StartRound(), DeliverAll(), LoseReveals(4), SleepDevice(3), SleepDevice(6), *all_train(setting)])
        fleet.run([DeliverAll(), *wait(110)])
        assert left_out(fleet) == {"s-4": "g-4"}
        fleet.finish()
        assert fleet.sums[1].count == 8
