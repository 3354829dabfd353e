"""The search for devices that spoil masked sums, played against faults of several kinds."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Collection
from dataclasses import replace

import pytest

from fleetfed.cloud_coordinator.coordinator.members.search import VALID_SUMS_BEFORE_SUSPECT_RETRIAL, Roster, Search
from fleetfed.shared.wire import codec

Fault = Callable[[int, set[str]], bool]
"""Whether the sum of these devices fails in this round."""


class Gateway:
    """Rounds below one gateway. Site ``a`` has the devices ``a0``, ``a1`` and so on."""

    def __init__(self, **sites: int) -> None:
        devices = {f"{site}{number}": (site, "") for site, size in sites.items() for number in range(size)}
        self.roster = Roster(devices=devices, cohort=5, owners=1)
        self.search: Search | None = None
        self.out: set[str] = set()
        self.failed: list[bool] = []

    def play(self, rounds: int, fault: Fault, *, offline: Collection[str] = ()) -> None:
        online = {device: place for device, place in self.roster.devices.items() if device not in offline}
        roster = replace(self.roster, devices=online)
        for _ in range(rounds):
            self.out = set(self.search.left_out(roster) if self.search else ())
            members = online.keys() - self.out
            assert min(Counter(online[device][0] for device in members).values()) >= roster.cohort
            assert len({online[device][1] for device in members}) >= roster.owners
            self.failed.append(fault(len(self.failed), members))
            if self.failed[-1]:
                self.search = (self.search or Search()).after_invalid_sum(members, roster)
            elif self.search:
                self.search = self.search.after_valid_sum()
            # The coordinator may restart after any round.
            self.search = self.search and codec.decode(Search, codec.encode(self.search), limit=1 << 20)

    def finds(self, faulty: set[str], fault: Fault, *, within: int) -> bool:
        """Play until a valid sum lacks exactly these devices, and they are the suspects."""
        for _ in range(within):
            self.play(1, fault)
            suspects = {device for unit in (self.search or Search()).suspects for device in unit}
            if self.out == suspects == faulty and not self.failed[-1]:
                return True
        return False


def garbage(*devices: str, every: int = 1) -> Fault:
    return lambda number, members: number % every == 0 and not members.isdisjoint(devices)


@pytest.mark.parametrize(
    ("sites", "rounds", "lost"),
    [({"a": 6}, 7, 6), ({"a": 10}, 13, 5), ({"a": 100}, 22, 8), ({"a": 1000}, 31, 11), ({"a": 6, "b": 9}, 14, 8)],
)
@pytest.mark.long
def test_one_garbage_device_is_found_and_all_others_return(sites: dict[str, int], rounds: int, lost: int) -> None:
    devices = sorted(Gateway(**sites).roster.devices, reverse=True)
    for faulty in devices[:: 1 + len(devices) ** 2 // 3000]:
        gateway = Gateway(**sites)
        assert gateway.finds({faulty}, garbage(faulty), within=rounds), faulty
        assert sum(gateway.failed) <= lost


@pytest.mark.parametrize(
    ("sites", "faulty", "every", "rounds"),
    [
        ({"a": 7}, {"a1", "a6"}, 1, 60),
        ({"a": 40}, {"a0", "a9"}, 1, 40),
        ({"a": 40}, {"a0", "a17", "a25", "a9"}, 1, 120),
        ({"a": 8, "b": 8}, {"a0", "b7"}, 1, 40),
        ({"a": 6}, {"a5"}, 2, 15),
        ({"a": 6}, {"a3"}, 7, 30),
        ({"a": 40}, {"a33"}, 3, 140),
    ],
)
def test_several_or_intermittent_garbage_devices_are_found(
    sites: dict[str, int], faulty: set[str], every: int, rounds: int
) -> None:
    assert Gateway(**sites).finds(faulty, garbage(*faulty, every=every), within=rounds)


def test_a_site_exactly_at_the_cohort_keeps_all_devices_and_has_no_suspect() -> None:
    gateway = Gateway(a=5)
    gateway.play(5, garbage("a2"))
    assert (gateway.out, gateway.search) == (set(), Search())


def test_a_nested_site_at_the_cohort_is_left_out_whole_so_that_the_others_count() -> None:
    assert Gateway(a=8, b=5, c=5).finds({f"b{number}" for number in range(5)}, garbage("b3"), within=12)


def test_the_only_device_of_a_required_owner_is_never_left_out() -> None:
    gateway = Gateway(a=7)
    gateway.roster = replace(gateway.roster, devices={**gateway.roster.devices, "a0": ("a", "other")}, owners=2)
    assert gateway.finds({"a6"}, garbage("a6"), within=10)


def test_a_suspect_takes_part_only_while_its_site_needs_it_for_the_cohort() -> None:
    gateway = Gateway(a=6)
    assert gateway.finds({"a2"}, garbage("a2"), within=4)
    gateway.play(3, garbage("a2"), offline={"a0"})
    assert not gateway.out
    assert gateway.finds({"a2"}, garbage("a2"), within=1)


def test_a_garbage_device_that_is_offline_during_its_trial_is_found_when_it_returns() -> None:
    gateway = Gateway(a=20)
    gateway.play(2, garbage("a1"))
    gateway.play(4, garbage("a1"), offline={"a1"})
    assert gateway.finds({"a1"}, garbage("a1"), within=40)


def test_a_suspect_that_stays_faulty_costs_one_sum_per_retry() -> None:
    gateway = Gateway(a=6)
    gateway.play(3 * (VALID_SUMS_BEFORE_SUSPECT_RETRIAL + 3), garbage("a0"))
    assert gateway.failed == [True, *[False] * (VALID_SUMS_BEFORE_SUSPECT_RETRIAL + 2)] * 3


@pytest.mark.parametrize("size", [6, 50])
@pytest.mark.parametrize(
    "fault",
    [lambda *_: True, lambda number, _: number % 2 == 0, lambda number, _: number == 29, garbage("a3")],
    ids=["lying gateway", "sometimes lying gateway", "one failure", "repaired device"],
)
def test_all_devices_return_and_the_search_ends_once_the_fault_is_gone(size: int, fault: Fault) -> None:
    gateway = Gateway(a=size)
    gateway.play(30, fault)
    gateway.play(4 * VALID_SUMS_BEFORE_SUSPECT_RETRIAL, garbage())
    assert (gateway.out, gateway.search) == (set(), None)
