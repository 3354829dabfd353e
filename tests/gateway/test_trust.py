"""Covers changes of the listed coordinators: plans of a removed one are void, also on disk.

Covers gateway/machine/state_machine.py and gateway/storage/journal.py.
"""

from __future__ import annotations

from pathlib import Path
from typing import Any

from fleetfed_testing.signed_fleet import SignedFleet

from fleetfed.gateway import events as ev
from fleetfed.gateway.machine.round_state import GatewayContext
from fleetfed.gateway.machine.state_machine import GatewayMachine, GatewayState
from fleetfed.gateway.storage.journal import Journal, forget_rows, reset_counter_rows, round_rows
from fleetfed.shared.errors import RejectReason

FLEET = SignedFleet()
NOW = FLEET.now
HONEST, THIEF = b"h" * 16, b"t" * 16
FAR = 2**62


def machine(**changes: Any) -> GatewayMachine:
    made = GatewayMachine("north", GatewayContext(gateway="g", direct=True), **changes)
    made.handle(ev.ModelServed(version=1, sha256=FLEET.model(1)[0].sha256, sizes=FLEET.sizes), NOW)
    return made


def plan(round: int, signer: bytes = HONEST) -> ev.UpstreamPlanArrived:
    made, message = FLEET.plan(round)
    return ev.UpstreamPlanArrived(plan=made, hash=message.header.hash, raw=message.encode(), signer=signer)


def end(round: int, signer: bytes = HONEST) -> ev.RoundEndArrived:
    return ev.RoundEndArrived(round=round, plan=b"p" * 32, raw=f"end {round}".encode(), signer=signer)


def test_round_number_raised_by_a_stolen_key_reverts_when_it_is_delisted() -> None:
    gateway = machine()
    gateway.handle(plan(4), NOW)
    gateway.handle(end(4), NOW)
    gateway.handle(plan(FAR, THIEF), NOW)
    (rejected,) = [each for each in gateway.handle(plan(5), NOW) if isinstance(each, ev.CountRejection)]
    assert rejected.reason is RejectReason.REPLAYED
    out = gateway.handle(ev.CoordinatorsChanged(listed=frozenset({HONEST})), NOW)
    assert ev.ResetRoundCounters(round=4, forget=frozenset({THIEF})) in out
    assert ev.RelayPlan(b"") in out, "the thief's plan is cleared below"
    assert gateway.state is GatewayState.IDLE
    gateway.validate()
    gateway.handle(plan(5), NOW)
    assert gateway.round is not None
    gateway.validate()


def test_round_number_raised_by_a_forged_round_end_reverts_on_delisting() -> None:
    gateway = machine()
    gateway.handle(plan(4), NOW)
    gateway.handle(end(FAR, THIEF), NOW)
    gateway.handle(ev.CoordinatorsChanged(listed=frozenset({HONEST})), NOW)
    assert gateway.last_round == 4


def test_open_round_of_a_still_listed_coordinator_continues() -> None:
    gateway = machine()
    gateway.handle(plan(3, THIEF), NOW)
    gateway.handle(plan(4), NOW)
    out = gateway.handle(ev.CoordinatorsChanged(listed=frozenset({HONEST})), NOW)
    assert out == [ev.ResetRoundCounters(round=4, forget=frozenset({THIEF}))]
    assert gateway.state is GatewayState.ROUND
    assert gateway.handle(ev.CoordinatorsChanged(listed=frozenset({HONEST})), NOW) == []


def test_waiting_plan_is_dropped_when_its_coordinator_is_delisted() -> None:
    gateway = GatewayMachine("north", GatewayContext(gateway="g", direct=True))
    gateway.handle(plan(FAR, THIEF), NOW)
    assert gateway.state is GatewayState.WAITING
    gateway.handle(ev.CoordinatorsChanged(listed=frozenset()), NOW)
    assert (gateway.state, gateway.last_round) == (GatewayState.IDLE, 0)
    gateway.validate()


def test_round_number_without_a_recorded_signer_is_never_lowered() -> None:
    gateway = machine(last_round=9)
    assert gateway.handle(ev.CoordinatorsChanged(listed=frozenset()), NOW) == []
    assert gateway.last_round == 9


def stored(round: int, fleet: SignedFleet) -> ev.StoreRound:
    _, message = fleet.plan(round)
    return ev.StoreRound(round=round, hash=message.header.hash, raw=message.encode(), sizes=fleet.sizes)


def test_journal_discards_the_round_numbers_of_a_delisted_coordinator(tmp_path: Path) -> None:
    key = FLEET.coordinator.certificate.key_id
    journal = Journal(tmp_path / "journal.db")
    first = stored(4, FLEET)
    journal.write(round_rows(first))
    journal.write(forget_rows(ev.ForgetRound(round=4, hash=first.hash, results=b"")))
    assert journal.load().counted == {key: 4}
    # Another key is forgotten: nothing of this one's falls.
    journal.write(reset_counter_rows(ev.ResetRoundCounters(round=4, forget=frozenset({THIEF}))))
    loaded = journal.load()
    assert (loaded.last_round, loaded.counted, loaded.previous.hash) == (4, {key: 4}, first.hash)
    far = stored(2**40, FLEET)
    journal.write(round_rows(far))
    journal.write(forget_rows(ev.ForgetRound(round=far.round, hash=far.hash, results=b"")))
    journal.write(reset_counter_rows(ev.ResetRoundCounters(round=0, forget=frozenset({key}))))
    journal.close()
    again = Journal(tmp_path / "journal.db")
    loaded = again.load()
    again.close()
    assert (loaded.last_round, loaded.previous.hash) == (0, None)
    assert max(loaded.counted.values(), default=0) == 0
