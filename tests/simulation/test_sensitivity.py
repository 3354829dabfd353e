"""Covers the simulation itself: its checks notice every fault that is planted here."""

from __future__ import annotations

import dataclasses
import functools
import gc
import os
from collections.abc import Callable
from contextlib import AbstractContextManager, ExitStack
from typing import Any
from unittest import mock

import pytest
import sqlalchemy as sa

from fleetfed.cloud_coordinator.coordinator.machine.round_state import SiteRules
from fleetfed.cloud_coordinator.coordinator.modes import plain as plain_updates
from fleetfed.cloud_coordinator.coordinator.modes.base import RoundUpdates
from fleetfed.cloud_coordinator.coordinator.storage import tables
from fleetfed.cloud_coordinator.coordinator.storage.store import CoordinatorStore
from fleetfed.device.storage.store import DeviceStore
from fleetfed.gateway.engine.executor import InstructionExecutor
from fleetfed.gateway.events import MemberMessage
from fleetfed.gateway.machine.round_state import RoundMachine
from fleetfed.gateway.machine.state_machine import GatewayMachine
from fleetfed.gateway.modes.base import Summation
from fleetfed.gateway.modes.secure import MaskedRules
from fleetfed.gateway.round import results
from fleetfed.gateway.round.saved_round import SavedRound
from fleetfed.gateway.storage import journal
from fleetfed.shared.aggregate.accumulator import decode_words
from fleetfed.shared.errors import FleetFedError
from fleetfed.shared.mqtt.retained import RetainedMessages
from tests.simulation.ops import (
    AbortRound,
    AdvanceTime,
    After,
    BrokerCrash,
    BrokerSaves,
    BrokerStops,
    CrashCoordinator,
    CrashDevice,
    CrashGateway,
    Deliver,
    DeliverAll,
    DeviceTrains,
    Forgets,
    LoseConnack,
    LoseReveals,
    Op,
    Promote,
    Restart,
    RevokeDevice,
    RollBack,
    SleepDevice,
    StartRound,
    all_train,
)
from tests.simulation.setting import GATEWAY_NOISE_TIERS, PLAIN, PLAIN_TIERS, SECURE, Setting
from tests.simulation.world import simulate


def _receipt_before_journal() -> AbstractContextManager[Any]:
    def at_once(self: InstructionExecutor, message: MemberMessage, rows_of: Callable[[bytes], journal.Rows]) -> None:
        receipt = self._sign_receipt(message.message_id, message.header, None)
        self._publish_receipt(message.KIND, message.member, receipt)
        self._writer.store(rows_of(receipt))

    return mock.patch.object(InstructionExecutor, "_store_with_receipt", at_once)


def _update_not_stored() -> AbstractContextManager[Any]:
    return mock.patch.object(journal, "update_rows", return_value=[])


def _fact_not_stored(which: str) -> Callable[[], AbstractContextManager[Any]]:
    rows = journal.fact_rows
    return lambda: mock.patch.object(
        journal, "fact_rows", lambda name, value: [] if name == which else rows(name, value)
    )


def _doubled_after_restart() -> AbstractContextManager[Any]:
    rebuild = Summation.rebuild

    def twice(self: Summation, bodies: Any, reveals: Any) -> Any:
        bodies = list(bodies)
        return rebuild(self, [*bodies, *bodies[:1]], reveals)

    return mock.patch.object(Summation, "rebuild", twice)


def _lost_after_restart() -> AbstractContextManager[Any]:
    rebuild = Summation.rebuild
    return mock.patch.object(Summation, "rebuild", lambda self, bodies, _reveals: rebuild(self, bodies, []))


def _duplicate_counts() -> AbstractContextManager[Any]:
    take, admit, receive = RoundMachine._take_update, RoundMachine.admit, RoundMachine._check_can_accept

    def forgetful(method: Any) -> Any:
        def without(self: RoundMachine, *arguments: Any, **named: Any) -> Any:
            accepted, ids = dict(self.record.accepted), set(self._message_ids)
            self.record.accepted.clear()
            self._message_ids.clear()
            try:
                return method(self, *arguments, **named)
            finally:
                for name, update in accepted.items():
                    self.record.accepted.setdefault(name, update)
                self._message_ids.update(ids)

        return without

    return mock.patch.multiple(
        RoundMachine, _take_update=forgetful(take), admit=forgetful(admit), _check_can_accept=forgetful(receive)
    )


def _excluded_stays_in_sum() -> AbstractContextManager[Any]:
    return mock.patch.object(Summation, "drop")


def _partial_doubled() -> AbstractContextManager[Any]:
    def doubled(words: Any, ring: Any, *, count: int) -> Any:
        partial = decode_words(words, ring, count=count)
        partial.words[:2] *= 2
        return partial

    return mock.patch.object(plain_updates, "decode_words", doubled)


def _trained_twice() -> AbstractContextManager[Any]:
    original = DeviceStore.durable_state

    def forgotten(self: DeviceStore) -> Any:
        return dataclasses.replace(original(self), answer=None)

    return mock.patch.object(DeviceStore, "durable_state", forgotten)


def _device_count_due_without_a_connection() -> AbstractContextManager[Any]:
    def deadline(self: GatewayMachine) -> int | None:
        times = [self.round.next_deadline() if self.round else None, self._count_timer.due]
        return min((time for time in times if time is not None), default=None)

    return mock.patch.object(GatewayMachine, "next_deadline", deadline)


def _retained_once() -> AbstractContextManager[Any]:
    put = RetainedMessages.put

    def attempt(self: RetainedMessages, topic: str, *arguments: Any, **named: Any) -> None:
        # Presence, and what a program begins with, always come before the connection.
        if self._online or topic not in self._messages or topic.endswith("/node"):
            put(self, topic, *arguments, **named)

    return mock.patch.object(RetainedMessages, "put", attempt)


def _kept_session_trusted() -> AbstractContextManager[Any]:
    return mock.patch("fleetfed.shared.mqtt.retained.is_chunk", return_value=True)


def _rollback_while_off(*restart: Op) -> tuple[Setting, tuple[Op, ...]]:
    """A device sleeps through a rollback, and its broker restarts well after that."""
    settle = (DeliverAll(), AdvanceTime(15_000), DeliverAll())
    released = (Promote(1), *settle, StartRound(), DeliverAll(), *all_train(), *settle, Promote(2), *settle)
    return PLAIN, (*released, SleepDevice(1), *settle, BrokerSaves(1), RollBack(), *settle, *settle, *restart)


# --- In rounds of masked updates -------------------------------------------------------------------------------------


def _new_seal_key_of_gateway() -> AbstractContextManager[Any]:
    summation = MaskedRules.summation
    return mock.patch.object(MaskedRules, "summation", lambda self, stored: summation(self, os.urandom(len(stored))))


def _new_seal_key_of_coordinator() -> AbstractContextManager[Any]:
    return mock.patch.object(CoordinatorStore, "seal", side_effect=lambda _number: os.urandom(32))


def _commits_forgotten() -> AbstractContextManager[Any]:
    check = CoordinatorStore._prepare_schema

    def forgetful(self: CoordinatorStore, back_up: Any) -> None:
        check(self, back_up)
        e, r = tables.exchanges, tables.reveals
        self._write(sa.delete(e).where(~sa.exists().where(r.c.round == e.c.round, r.c.gateway == e.c.gateway)))

    return mock.patch.object(CoordinatorStore, "_prepare_schema", forgetful)


def _reveal_made_anew() -> AbstractContextManager[Any]:
    # What it is made from stays as well, or there could be no second one.
    return mock.patch.object(journal, "reveal_rows", return_value=[])


def _key_of_coordinator_kept() -> AbstractContextManager[Any]:
    return mock.patch.object(CoordinatorStore, "drop_seals", return_value=0)


def _key_of_gateway_kept() -> AbstractContextManager[Any]:
    return mock.patch.object(journal, "_DELETE_SECRETS_SQL", "SELECT 1")


def _log_not_emptied() -> AbstractContextManager[Any]:
    return mock.patch.object(CoordinatorStore, "wipe", return_value=True)


def _minimum_ignored() -> AbstractContextManager[Any]:
    # The gateway would refuse to follow such a commit; but it must never be signed.
    return mock.patch.object(SiteRules, "judge", return_value=None)


def _missing_sites_not_named() -> AbstractContextManager[Any]:
    sums_below = SavedRound.sums_below
    return mock.patch.object(SavedRound, "sums_below", lambda self: (sums_below(self)[0], {}))


def _reveal_forgotten() -> AbstractContextManager[Any]:
    load = journal.Journal._load_round

    def forgetful(self: journal.Journal, facts: dict[str, bytes]) -> SavedRound:
        return dataclasses.replace(load(self, facts), reveal=None, done=False)

    # The bodies stay as well, or there could be no second reveal.
    keep_bodies = mock.patch.object(journal, "_erase_secrets_rows", return_value=[])
    stack = ExitStack()
    stack.enter_context(keep_bodies)
    stack.enter_context(mock.patch.object(journal.Journal, "_load_round", forgetful))
    return stack


def _part_of_a_site_unmasked() -> AbstractContextManager[Any]:
    included = vars(tables.ExchangeRecord)["included"].fget
    return mock.patch.object(
        tables.ExchangeRecord, "included", property(lambda self: included(self)[bool(self.left_out) :])
    )


def _noise_of_left_out_sites_counted() -> AbstractContextManager[Any]:
    reader = RoundUpdates.reader

    def with_all_sites(self: RoundUpdates, sums: Any, exchanges: Any) -> Any:
        return reader(self, sums, [dataclasses.replace(each, left_out={}) for each in exchanges])

    return mock.patch.object(RoundUpdates, "reader", with_all_sites)


def _left_out_devices_not_told() -> AbstractContextManager[Any]:
    to_site_round = results._to_site_round

    def without_exceptions(record: SavedRound) -> Any:
        site_round = to_site_round(record)
        return dataclasses.replace(site_round, result=dataclasses.replace(site_round.result, left_out={}))

    return mock.patch.object(results, "_to_site_round", without_exceptions)


def _lost_sum(setting: Setting, *trouble: Op) -> tuple[Setting, tuple[Op, ...]]:
    """Return a round in which g-2 reveals without the sum of g-4, and g-1 still waits for that of g-5."""
    trained = (LoseReveals(4), LoseReveals(5), StartRound(), DeliverAll(), *all_train(setting), DeliverAll())
    return setting, (*trained, AdvanceTime(41_000), DeliverAll(), *trouble)


def _round(setting: Setting, step: int = 0, *trouble: Op, seed: int = 0) -> tuple[Setting, tuple[Op, ...]]:
    """Return a round in which ``trouble`` happens ``step`` steps after all devices have trained."""
    trained = (StartRound(), DeliverAll(), *all_train(setting))
    return setting, (*trained, Deliver(step, seed=seed % 5), *trouble, DeliverAll(seed=seed))


def _open_round(*trouble: Op) -> tuple[Setting, tuple[Op, ...]]:
    return PLAIN, (StartRound(), DeliverAll(), *trouble)


_G1_DIES, _G3_DIES = CrashGateway(1, After.WRITE), CrashGateway(3, After.WRITE)
_COORDINATOR_DIES = CrashCoordinator(After.WRITE)
_DEVICE_RESTARTS = (CrashDevice(1), Restart("d-1"), DeliverAll(), DeviceTrains(1))

FAULTS: dict[str, tuple[Callable[[], AbstractContextManager[Any]], tuple[Setting, tuple[Op, ...]]]] = {
    "a receipt leaves before the journal is written": (_receipt_before_journal, _round(PLAIN, 8, CrashGateway(3))),
    "an accepted update is not stored": (_update_not_stored, _round(PLAIN)),
    "the gateway's proposal is not stored": (_fact_not_stored("proposal"), _round(PLAIN)),
    "the commit is not stored": (_fact_not_stored("commit"), _round(PLAIN, 40, _G3_DIES, seed=40)),
    "the reveal is not stored": (_fact_not_stored("reveal"), _round(PLAIN)),
    "an update is added twice after a restart": (_doubled_after_restart, _round(PLAIN, 40, _G1_DIES)),
    "partials from below are forgotten by a restart": (_lost_after_restart, _round(PLAIN, 70, _G1_DIES)),
    "a repeated update counts again": (_duplicate_counts, _round(PLAIN, 20, _G1_DIES)),
    "what a commit leaves out stays in the sum": (_excluded_stays_in_sum, _round(PLAIN, 14, RevokeDevice(4))),
    "the coordinator adds a partial twice": (_partial_doubled, _round(PLAIN)),
    "a device forgets that it has answered": (_trained_twice, _round(PLAIN, 0, *_DEVICE_RESTARTS)),
    "a device count is due where nobody can be told": (
        _device_count_due_without_a_connection,
        _open_round(BrokerStops(0), SleepDevice(1), DeliverAll(), AdvanceTime(60_000)),
    ),
    "a retained message is dropped while its broker is away": (
        _retained_once,
        _open_round(BrokerStops(1), AbortRound(), DeliverAll()),
    ),
    "a kept session is trusted after a lost CONNACK": (
        _kept_session_trusted,
        _rollback_while_off(LoseConnack("g-1", 1), BrokerCrash(1, lose=True)),
    ),
    "a kept session is trusted after a restart from an old save": (
        _kept_session_trusted,
        _rollback_while_off(BrokerStops(1, Forgets.SINCE_SAVE)),
    ),
    "the commit of a masked round is not stored": (_fact_not_stored("commit"), _round(SECURE, 73, _G3_DIES, seed=73)),
    "the coordinator's commit is not stored": (_commits_forgotten, _round(SECURE, 50, _COORDINATOR_DIES)),
    "a gateway's seal key changes": (_new_seal_key_of_gateway, _round(SECURE, 40, _G1_DIES)),
    "the coordinator's seal key changes": (_new_seal_key_of_coordinator, _round(SECURE, 20, _COORDINATOR_DIES)),
    "a masked reveal is not stored": (_reveal_made_anew, _round(SECURE)),
    "a masked update is added twice after a restart": (_doubled_after_restart, _round(SECURE, 40, _G1_DIES)),
    "a repeated masked update counts again": (_duplicate_counts, _round(SECURE, 20, _G1_DIES)),
    "what a commit leaves out stays in the masked sum": (_excluded_stays_in_sum, _round(SECURE, 14, RevokeDevice(4))),
    "a device masks two updates for one plan": (_trained_twice, _round(SECURE, 0, *_DEVICE_RESTARTS)),
    "a sum over too few is committed": (_minimum_ignored, _round(SECURE, 14, RevokeDevice(1))),
    "the coordinator keeps its seal key": (_key_of_coordinator_kept, _round(SECURE)),
    "a gateway keeps its seal key": (_key_of_gateway_kept, _round(SECURE)),
    "the coordinator's log keeps its seal key": (_log_not_emptied, _round(SECURE)),
    "a parent does not name a missing site": (_missing_sites_not_named, _lost_sum(PLAIN_TIERS)),
    "the devices of a missing site are not told": (_left_out_devices_not_told, _lost_sum(PLAIN_TIERS)),
    "a parent reveals again after a restart": (
        _reveal_forgotten,
        _lost_sum(PLAIN_TIERS, CrashGateway(2), Restart("g-2")),
    ),
    "a part of a site is unmasked": (_part_of_a_site_unmasked, _lost_sum(GATEWAY_NOISE_TIERS)),
    "the noise of a missing site is counted": (_noise_of_left_out_sites_counted, _lost_sum(GATEWAY_NOISE_TIERS)),
}
"""Each fault with a history that exposes it. If a change of the protocol moves a step, `deaths` finds the new one."""


@functools.cache
def _check_without_fault(setting: Setting, history: tuple[Op, ...]) -> None:
    """Simulate each history once. Several faults share a history, and the simulation is deterministic."""
    simulate(history, setting=setting)


@pytest.mark.slow
# A fleet that fails leaves tasks behind.
@pytest.mark.filterwarnings("ignore::pytest.PytestUnraisableExceptionWarning")
@pytest.mark.parametrize("fault", FAULTS)
def test_simulation_detects_each_injected_bug_and_passes_without_it(fault: str) -> None:
    plant, (setting, history) = FAULTS[fault]
    _check_without_fault(setting, history)
    with plant(), pytest.raises((AssertionError, ExceptionGroup, FleetFedError)):
        simulate(history, setting=setting)
    gc.collect()
