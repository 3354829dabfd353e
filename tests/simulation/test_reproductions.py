"""Covers scenarios typed by hand: every kind of fault by itself, and all failures that random runs ever found."""

from __future__ import annotations

import gc
from typing import Any
from unittest import mock

import pytest

from fleetfed.cloud_coordinator.coordinator.round.stages import Rounds
from fleetfed.device.agent.runtime import DeviceRuntime
from fleetfed.gateway.engine.executor import InstructionExecutor
from fleetfed.gateway.members.liveness_check import LIVENESS_TIMEOUT_MS
from fleetfed.gateway.round.saved_round import RoundState
from fleetfed.shared.wire.messages import MemberState
from fleetfed.shared.wire.topics import MemberKind
from tests.simulation.ops import (
    AbortRound,
    AdvanceTime,
    After,
    BrokerCrash,
    BrokerSaves,
    BrokerStarts,
    BrokerStops,
    Corrupt,
    CrashCoordinator,
    CrashDevice,
    CrashGateway,
    Deliver,
    DeliverAll,
    DeviceTrains,
    DropConnection,
    Duplicate,
    Forgets,
    Heal,
    Op,
    PartitionSite,
    ReplayOld,
    Restart,
    RevokeDevice,
    SleepDevice,
    StartRound,
    WakeDevice,
    all_train,
)
from tests.simulation.setting import PLAIN, Setting
from tests.simulation.world import World, simulate, world

ALL_TRAIN = all_train()

pytestmark = [pytest.mark.slow, pytest.mark.smoke, pytest.mark.timeout(1800)]
"""`test_every_step` has what is between."""


def play(*operations: Op, setting: Setting = PLAIN) -> dict[int, int]:
    """Run operations, heal, check; returns the contributors of every round that was committed."""
    with world(setting) as made:
        made.run(operations)
        made.finish()
        return {number: total.count for number, total in made.sums.items()}


def test_fault_free_rounds_count_every_device_once() -> None:
    assert play(StartRound(2), DeliverAll()) == {1: 5, 2: 5}


@pytest.mark.parametrize("step", [0, 1, 3, 8])
def test_round_counts_all_devices_after_a_device_crash(step: int) -> None:
    crash = CrashDevice(1, step=step, lossy=True)
    assert play(StartRound(), DeliverAll(), crash, *ALL_TRAIN, Deliver(4), Restart("d-1")) == {1: 5}


@pytest.mark.parametrize("after", After)
@pytest.mark.parametrize("gateway", [1, 2, 3])
@pytest.mark.parametrize("progress", [2, 9, 25, 45])
def test_round_counts_all_devices_after_a_gateway_crash(gateway: int, after: After, progress: int) -> None:
    steps = (StartRound(), DeliverAll(), *ALL_TRAIN, Deliver(progress, seed=progress))
    assert play(*steps, CrashGateway(gateway, after), DeliverAll(), Restart(f"g-{gateway}")) == {1: 5}


@pytest.mark.parametrize("after", After)
@pytest.mark.parametrize("progress", [2, 20, 40, 55, 70])
def test_round_counts_all_devices_after_a_coordinator_crash(after: After, progress: int) -> None:
    steps = (StartRound(), DeliverAll(), *ALL_TRAIN, Deliver(progress, seed=progress))
    assert play(*steps, CrashCoordinator(after), DeliverAll(), Restart("c-main")) == {1: 5}


@pytest.mark.parametrize("lose", [False, True])
@pytest.mark.parametrize("broker", [0, 1])
def test_round_counts_all_devices_after_a_broker_crash(broker: int, lose: bool) -> None:
    assert play(StartRound(), DeliverAll(), *ALL_TRAIN, Deliver(10), BrokerCrash(broker, lose)) == {1: 5}


@pytest.mark.parametrize("forgets", Forgets)
@pytest.mark.parametrize("broker", [0, 1])
def test_round_opened_during_a_broker_outage_counts_all_devices(broker: int, forgets: Forgets) -> None:
    if broker == 0:
        # The operator's command would be lost with the broker: the second round opens by itself.
        away = (StartRound(2), DeliverAll(), *ALL_TRAIN, Deliver(60), BrokerStops(0, forgets), DeliverAll())
        assert play(*away, AdvanceTime(20_000), BrokerStarts(0), DeliverAll()) == {1: 5, 2: 5}
        return
    away = (DeliverAll(), BrokerStops(1, forgets), StartRound(), DeliverAll(), AdvanceTime(20_000), DeliverAll())
    assert play(*away, BrokerStarts(1), DeliverAll()) == {1: 5}


@pytest.mark.parametrize("forgets", Forgets)
def test_device_revoked_during_a_site_broker_outage_is_excluded(forgets: Forgets) -> None:
    steps = (BrokerStops(1, forgets), RevokeDevice(5), DeliverAll(), AdvanceTime(20_000), DeliverAll(), BrokerStarts(1))
    assert play(*steps, DeliverAll(), StartRound()) == {1: 4}


def test_round_counts_all_devices_after_the_broker_loses_acknowledged_messages() -> None:
    steps = (StartRound(), DeliverAll(), BrokerStops(1, Forgets.SECONDS), BrokerStarts(1), DeliverAll())
    assert play(*steps) == {1: 5}


@pytest.mark.parametrize("gateway_too", [False, True])
def test_only_members_that_died_with_a_broker_are_lost_after_it_loads_an_old_save(gateway_too: bool) -> None:
    with world() as made:
        made.run([BrokerSaves(1), BrokerStops(1, Forgets.SINCE_SAVE), CrashDevice(1)])
        made.run([CrashGateway(1), Restart("g-1")] if gateway_too else [])
        made.run([BrokerStarts(1), *[AdvanceTime(30_000), DeliverAll()] * 2, AdvanceTime(LIVENESS_TIMEOUT_MS)])
        members = made.gateways["g-1"].machine.members
        assert members.state(MemberKind.DEVICE, "d-1") is MemberState.LOST
        assert members.state(MemberKind.DEVICE, "d-2") is MemberState.READY
        assert members.state(MemberKind.GATEWAY, "g-2") is MemberState.READY
        made.finish()


def test_coordinator_confirms_only_the_gateways_that_survived_a_broker_restart() -> None:
    with world() as made:
        made.run([BrokerSaves(0), BrokerStops(0, Forgets.SINCE_SAVE), CrashGateway(3), BrokerStarts(0)])
        made.run([AdvanceTime(30_000), DeliverAll()] * 2)
        fleet = made.coordinator.coordinator.fleet
        assert [name for name in ("g-1", "g-3") if fleet.confirmed_presence(name)] == ["g-1"]
        made.finish()


def test_gateway_restarted_after_its_parent_proposed_accepts_no_updates() -> None:
    with world() as made:
        made.run(
            [CrashGateway(2), DeliverAll(), StartRound(), DeliverAll(), PartitionSite(3), *ALL_TRAIN, DeliverAll()]
        )
        assert made.gateways["g-1"].machine.round.state is not RoundState.OPEN
        made.run([Restart("g-2"), DeliverAll(), *ALL_TRAIN, DeliverAll()])
        assert made.coordinator.machine.round is not None, "the round is open for g-3"
        assert "d-3" not in {device for device, _, _ in made.ledger.accepted.values()}
        made.finish()
        assert made.sums[1].count == 4


@pytest.mark.parametrize("member", ["c-main", "g-1", "g-2", "g-3", "d-1", "d-4"])
def test_round_counts_all_devices_after_a_dropped_connection(member: str) -> None:
    assert play(StartRound(), DeliverAll(), *ALL_TRAIN, Deliver(12), DropConnection(member)) == {1: 5}


def test_duplicated_messages_do_not_change_the_contributor_count() -> None:
    twice = [Duplicate(f"g-{gateway}", which) for gateway in (1, 2, 3) for which in range(20)]
    assert play(StartRound(), DeliverAll(), *ALL_TRAIN, DeliverAll(), *twice, DeliverAll()) == {1: 5}


def test_replayed_old_messages_do_not_change_the_contributor_count() -> None:
    past = [ReplayOld(which) for which in range(0, 400, 3)]
    assert play(StartRound(2), DeliverAll(), *ALL_TRAIN, DeliverAll(), *past, DeliverAll()) == {1: 5, 2: 5}


def test_round_completes_despite_corrupt_messages() -> None:
    corrupt = [Corrupt(which, byte=37 * which, flip=1 + which % 255) for which in range(0, 300, 7)]
    assert set(play(StartRound(), DeliverAll(), *ALL_TRAIN, DeliverAll(), *corrupt)) == {1}


def test_device_that_wakes_before_the_deadline_is_counted() -> None:
    assert play(StartRound(), DeliverAll(), SleepDevice(2), *ALL_TRAIN, DeliverAll(), WakeDevice(2)) == {1: 5}


def test_device_that_sleeps_past_the_deadline_is_excluded() -> None:
    steps = (StartRound(), DeliverAll(), SleepDevice(2), *ALL_TRAIN, DeliverAll(), AdvanceTime(61_000), DeliverAll())
    assert play(*steps) == {1: 4}


def test_round_completes_without_a_site_partitioned_past_its_expiry() -> None:
    steps = (StartRound(), DeliverAll(), PartitionSite(1), *ALL_TRAIN, DeliverAll(), AdvanceTime(121_000), DeliverAll())
    assert play(*steps, Heal()) == {1: 2}


def test_briefly_partitioned_site_is_included_in_the_sum() -> None:
    steps = (StartRound(), DeliverAll(), PartitionSite(1), *ALL_TRAIN, DeliverAll(), AdvanceTime(30_000), Heal())
    assert play(*steps, DeliverAll()) == {1: 5}


def test_revoked_device_is_excluded_from_the_sum() -> None:
    steps = (StartRound(), DeliverAll(), RevokeDevice(5), DeliverAll(), *ALL_TRAIN, DeliverAll())
    assert play(*steps) == {1: 4}


def test_device_revoked_after_its_update_is_excluded_from_the_sum() -> None:
    steps = (StartRound(), DeliverAll(), DeviceTrains(5), DeliverAll(), RevokeDevice(5), DeliverAll(), *ALL_TRAIN)
    assert play(*steps, DeliverAll()) == {1: 4}


def test_an_aborted_round_makes_no_version() -> None:
    assert play(StartRound(), DeliverAll(), AbortRound(), *ALL_TRAIN, DeliverAll()) == {}


# --- Found by random runs --------------------------------------------------------------------------------------------


def test_gateway_without_an_upstream_connection_does_not_busy_loop() -> None:
    """A device count that fell due without a connection stayed due: the gateway's timer fired forever."""
    with world() as made:
        made.run([StartRound(), DeliverAll(), PartitionSite(1), DeliverAll(), DeviceTrains(1), DeliverAll()])
        before = made.loop.turns
        made.pass_time(30_000)
        assert made.loop.turns - before < 500
        made.finish()


def test_device_that_crashed_mid_download_removes_its_stale_subscriptions() -> None:
    """The broker kept the subscription to a chunk, and nobody ended it after the restart."""
    made: World
    with world() as made:
        made.run([StartRound(2), CrashDevice(2, step=32)])
        made.finish(549)
        for session in made.network.broker(2).sessions.values():
            assert not any("/blob/" in each for each in session.filters)


@pytest.mark.parametrize("later", [(), (DeliverAll(), RevokeDevice(4))])
def test_a_revocation_that_is_lost_with_the_broker_is_repeated(later: tuple[Op, ...]) -> None:
    """The broker kept the request for a coordinator that was down, and lost it; no device ever heard of the list."""
    play(
        StartRound(), CrashCoordinator(After.NOTHING), DeliverAll(), RevokeDevice(1), BrokerCrash(0, lose=True), *later
    )


def test_invariants_hold_when_one_device_crashes_and_another_sleeps() -> None:
    simulate([StartRound(2), CrashDevice(1, step=24, lossy=True), SleepDevice(5), AdvanceTime(1_000)], seed=250)


# --- The simulation itself -------------------------------------------------------------------------------------------


def test_simulation_is_deterministic_for_the_same_operations() -> None:
    """Else a failure could not be repeated: keys, hashes and the order of what waits are the same, byte for byte."""
    operations: list[Op] = [
        StartRound(2),
        DeliverAll(1),
        CrashGateway(1),
        DeviceTrains(1),
        Deliver(9),
        CrashDevice(4, step=3),
    ]

    def history() -> list[object]:
        with world() as made:
            made.run(operations)
            made.finish(3)
            return [*made.ledger.history]

    assert history() == history()


class _AlarmError(BaseException):
    """As the tests' time limit raises it: in the middle of whatever runs."""


@pytest.mark.parametrize(
    ("role", "method"), [(Rounds, "open"), (InstructionExecutor, "handle"), (DeviceRuntime, "_on_message")]
)
@pytest.mark.filterwarnings("ignore:unclosed database:ResourceWarning")
def test_timeout_inside_a_simulated_role_propagates_unchanged(role: Any, method: str) -> None:
    """On a busy machine the tests' limit struck inside of a program, whose odd end was then reported as the failure."""
    with mock.patch.object(role, method, side_effect=_AlarmError), pytest.raises(_AlarmError):
        play(StartRound())
    # The interrupted program has not closed its journal, and Python 3.13 would warn of that in some later test.
    gc.collect()
