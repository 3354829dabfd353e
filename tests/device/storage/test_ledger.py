"""Covers the privacy ledger: its file is whole or missing, and never counts too little."""

from __future__ import annotations

import stat
from pathlib import Path
from typing import Any

import pytest
from fleetfed_testing.device_driver import hash_of, plan
from fleetfed_testing.fragile_disk import FragileDisk, PowerCutError
from hypothesis import given, settings
from hypothesis import strategies as st

from fleetfed.device.modes.plan import select_mode
from fleetfed.device.storage.ledger import Ledger, PrivacySpending
from fleetfed.device.storage.store import DeviceStore
from fleetfed.shared.errors import LocalProtocolError, StorageError
from fleetfed.shared.privacy.cost import add_costs, is_within_budget, participation_cost
from fleetfed.shared.system.files import Disk
from fleetfed.shared.trust.policy import PrivacyFloor
from fleetfed.shared.wire.messages import DeclineReason, Plan
from fleetfed.shared.wire.privacy import Mechanism, Privacy


def noisy(most: int, apart: int = 1) -> Privacy:
    return Privacy(
        mechanism=Mechanism.DEVICES,
        clip=10.0,
        noise_multiplier=1.0,
        max_participations=most,
        min_separation=apart,
        epsilon=1.0,
        delta=1e-6,
    )


def rejection(
    spending: PrivacySpending, asked: Plan, floor: PrivacyFloor | None = None
) -> tuple[DeclineReason, str] | None:
    return select_mode(asked).privacy.rejection(spending, hash_of(asked.round % 251), floor)


def debit(
    spending: PrivacySpending, asked: Plan, floor: PrivacyFloor | None = None, signer: bytes = b""
) -> PrivacySpending:
    after = select_mode(asked).privacy.debit(spending, hash_of(asked.round % 251), floor, signer)
    assert after is not None
    return after


def take_part(store: DeviceStore, round_: int, fleet: str = "demo") -> None:
    made = plan(round_, privacy=noisy(100))
    store.debit(fleet, debit(store.spending(fleet), made))


def test_privacy_spending_persists_per_fleet_across_restarts(tmp_path: Path) -> None:
    store = DeviceStore(tmp_path)
    take_part(store, 3)
    take_part(store, 5)
    take_part(store, 4, "other")
    store.close()
    again = DeviceStore(tmp_path)
    once = participation_cost(noisy(100), plan(3).train.dimension)
    assert again.spending("demo") == PrivacySpending(
        participations=2, rounds={"": 5}, last_plan=hash_of(5), most=100, cost=add_costs(once, once)
    )
    assert again.spending("other").participations == 1
    assert again.spending("third") == PrivacySpending()
    again.close()
    assert stat.S_IMODE((tmp_path / "ledger").stat().st_mode) == 0o600


@pytest.mark.parametrize("how", ["flipped", "cut", "empty"])
def test_a_corrupt_ledger_stops_the_device_and_is_not_replaced(tmp_path: Path, how: str) -> None:
    store = DeviceStore(tmp_path)
    take_part(store, 1)
    store.close()
    path = tmp_path / "ledger"
    raw = path.read_bytes()
    path.write_bytes({"flipped": raw[:9] + bytes([raw[9] ^ 1]) + raw[10:], "cut": raw[:-1], "empty": b""}[how])
    before = path.read_bytes()
    with pytest.raises(StorageError, match=r"privacy ledger is corrupt.*revoke ID.*state directory.*--replace"):
        DeviceStore(tmp_path)
    assert path.read_bytes() == before
    path.write_bytes(raw)
    DeviceStore(tmp_path).close()


def test_missing_or_rolled_back_ledger_stops_the_device(tmp_path: Path) -> None:
    store = DeviceStore(tmp_path)
    take_part(store, 1)
    older = (tmp_path / "ledger").read_bytes()
    take_part(store, 2)
    store.close()
    (tmp_path / "ledger").unlink()
    with pytest.raises(StorageError, match=r"records only 0 of 2 participations.*new identity"):
        DeviceStore(tmp_path)
    assert not (tmp_path / "ledger").exists()
    (tmp_path / "ledger").write_bytes(older)
    with pytest.raises(StorageError, match="records only 1 of 2 participations"):
        DeviceStore(tmp_path)


def test_store_without_privacy_spending_opens_without_a_ledger_file(tmp_path: Path) -> None:
    """Also one of a program that knew no ledger."""
    store = DeviceStore(tmp_path)
    store.raise_floor(7)
    store.close()
    again = DeviceStore(tmp_path)
    assert again.spending("demo") == PrivacySpending()
    assert not (tmp_path / "ledger").exists()
    again.close()


def test_ledger_rejects_a_decrease_in_privacy_spending(tmp_path: Path) -> None:
    ledger = Ledger(tmp_path / "ledger", disk=Disk())
    ledger.save("demo", PrivacySpending(participations=2, rounds={"": 5}))
    for less in (PrivacySpending(participations=1, rounds={"": 6}), PrivacySpending(participations=2, rounds={"": 4})):
        with pytest.raises(LocalProtocolError):
            ledger.save("demo", less)
    assert ledger.spending("demo").participations == 2


@pytest.mark.parametrize("lossy", [False, True])
def test_ledger_debit_is_atomic_under_power_loss_at_every_step(tmp_path: Path, lossy: bool) -> None:
    """Before or after; and whatever was there before the cut is there again."""
    steps = FragileDisk(lossy=lossy)
    whole = DeviceStore(tmp_path / "whole", disk=steps)
    take_part(whole, 1)
    first = steps.steps
    take_part(whole, 2)
    whole.close()
    seen = set()
    for cut in range(first, steps.steps):
        directory = tmp_path / str(cut)
        store = DeviceStore(directory, disk=FragileDisk(cut, lossy=lossy))
        take_part(store, 1)
        with pytest.raises(PowerCutError):
            take_part(store, 2)
        store.close()
        again = DeviceStore(directory)
        spending = again.spending("demo")
        seen.add(spending.participations)
        if spending.participations == 1:
            take_part(again, 2)
        assert again.spending("demo").participations == 2
        assert again.spending("demo").last_plan == hash_of(2)
        again.close()
        assert not list(directory.glob("*.new"))
    assert seen == {1, 2}


def test_rounds_of_an_untrusted_coordinator_stay_spent_but_block_no_later_round(tmp_path: Path) -> None:
    """A thief numbers its round as high as numbers go; the separation from the rounds before it still holds."""
    honest, thief = b"h" * 16, b"t" * 16
    far = plan(2**62, privacy=noisy(100))
    store = DeviceStore(tmp_path)
    spending = debit(store.spending("demo"), plan(5, privacy=noisy(100)), signer=honest)
    store.debit("demo", spending)
    store.debit("demo", debit(spending, far, signer=thief))
    near, later = plan(7, privacy=noisy(100, 3)), plan(8, privacy=noisy(100, 3))
    stuck = rejection(store.spending("demo"), later)
    assert stuck is not None
    assert stuck[0] is DeclineReason.TOO_SOON
    assert store.discard_untrusted(lambda key: key == honest)
    assert not store.discard_untrusted(lambda key: key == honest)
    store.close()
    again = DeviceStore(tmp_path)
    spending = again.spending("demo")
    assert spending.participations == 2
    assert rejection(spending, later) is None
    assert rejection(spending, near) == (
        DeclineReason.TOO_SOON,
        "only 2 rounds have passed since round 5; 3 are required",
    )
    again.close()


@pytest.mark.long
@settings(max_examples=200, deadline=None)
@given(
    asks=st.lists(st.tuples(st.integers(1, 30), st.integers(1, 5), st.integers(1, 5)), max_size=40),
    floor=st.none() | st.builds(PrivacyFloor, max_participations=st.integers(1, 5), min_separation=st.integers(1, 5)),
)
def test_participations_never_violate_plan_or_policy_limits(
    asks: list[tuple[int, int, int]], floor: PrivacyFloor | None
) -> None:
    spending = PrivacySpending()
    rounds: list[int] = []
    for round_, most, apart in asks:
        asked = plan(round_, privacy=noisy(most, apart))
        if rejection(spending, asked, floor) is not None:
            continue
        again = spending.last_plan == hash_of(round_)
        spending = debit(spending, asked, floor)
        if again:
            continue
        if floor is not None:
            most, apart = min(most, floor.max_participations), max(apart, floor.min_separation)
        assert spending.participations == len(rounds) + 1 <= most
        assert not rounds or round_ - rounds[-1] >= apart
        rounds.append(round_)


@pytest.mark.long
@settings(max_examples=50, deadline=None)
@given(
    asks=st.lists(
        st.tuples(
            st.floats(0.5, 30),
            st.integers(1, 60),
            st.sampled_from(Mechanism),
            st.booleans(),
        ),
        max_size=30,
    )
)
def test_total_privacy_cost_of_all_plans_stays_within_the_policy(
    asks: list[tuple[float, int, Mechanism, bool]],
) -> None:
    """A coordinator may change noise and mechanism from plan to plan, each of which is honest about itself alone."""
    floor = PrivacyFloor(max_epsilon=4.0, max_delta=1e-6)
    spending = PrivacySpending()
    costs: list[Any] = []
    for round_, (noise, most, mechanism, wide) in enumerate(asks, 1):
        privacy = Privacy(
            mechanism=mechanism,
            clip=5000.0 if wide else 100.0,
            noise_multiplier=noise,
            max_participations=most,
            epsilon=4.0,
            delta=1e-6,
        )
        asked = plan(round_, privacy=privacy)
        then = [*costs, participation_cost(privacy, asked.train.dimension)]
        rejected = rejection(spending, asked, floor)
        if rejected is None:
            costs = then
            spending = debit(spending, asked, floor)
        elif len(costs) < most:
            assert rejected[0] is DeclineReason.PRIVACY_BUDGET
            assert not is_within_budget(add_costs(*then), 4.0, 1e-6)
        assert is_within_budget(add_costs(*costs), 4.0, 1e-6)
        assert spending.participations == len(costs)


def test_hedge_secret_persists_and_is_regenerated_if_truncated(tmp_path: Path) -> None:
    store = DeviceStore(tmp_path / "a")
    secret = store.hedge()
    assert len(secret) == 32
    assert store.hedge() == secret
    store.close()
    again = DeviceStore(tmp_path / "a")
    assert again.hedge() == secret
    path = tmp_path / "a" / "hedge"
    assert stat.S_IMODE(path.stat().st_mode) == 0o600
    path.write_bytes(secret[:-1])
    assert again.hedge() == path.read_bytes() != secret
    assert len(again.hedge()) == len(secret)
    again.close()
    other = DeviceStore(tmp_path / "b")
    assert other.hedge() != secret
    other.close()


def test_plan_of_a_coordinator_that_is_removed_and_listed_again_is_charged_again(tmp_path: Path) -> None:
    asked = plan(5, privacy=noisy(100))
    store = DeviceStore(tmp_path)
    store.debit("demo", debit(store.spending("demo"), asked, signer=b"c" * 16))
    store.discard_untrusted(lambda _: False)
    spending = store.spending("demo")
    store.close()
    assert debit(spending, asked, signer=b"c" * 16).participations == 2


def test_device_that_enrolls_again_inherits_its_participations_but_not_their_cost() -> None:
    floor = PrivacyFloor(max_epsilon=6.0)
    spending = debit(PrivacySpending(), plan(1, privacy=noisy(100)), floor)
    second = plan(2, privacy=noisy(100))
    assert rejection(spending, second, floor) is not None
    inherited = PrivacySpending().with_at_least(spending.participations)
    assert rejection(inherited, second, floor) is None
    assert rejection(inherited, plan(2, privacy=noisy(1)), floor) is not None
