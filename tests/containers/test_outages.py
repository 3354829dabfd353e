"""Covers what the fleet of docker-compose.yml guarantees when uplinks break and containers are killed.

A receipt tells a device that its update was accepted; each must be counted in exactly one version, once. The protocol
has one exception: a site that comes back while a round is open that did not wait for it takes part, and the round may
be closed before its proposal is there.
"""

from __future__ import annotations

import time
from functools import partial

import pytest
from fleetfed_testing.compose_fleet import DEVICES, NORTH, ComposeFleet

pytestmark = [pytest.mark.docker, pytest.mark.timeout(3600), pytest.mark.usefixtures("north")]

OUTAGE = 60.0


def test_site_continues_during_a_cloud_outage_and_each_update_counts_once(fleet: ComposeFleet) -> None:
    """1. a round is open, its plan is at the site; 2. the uplink is cut; 3. the site's devices train and hold receipts;
    4. the gateway is killed and started again; 5. after a minute the uplink is back; 6. the round has all six.
    """
    fleet.pause()
    number = fleet.open_round()
    fleet.cut()
    cut_at = time.monotonic()
    fleet.wake(*NORTH)

    fleet.until("receipts from the edge", lambda: all(number in fleet.accepted(name) for name in NORTH))
    print(f"three receipts at the cut site {time.monotonic() - cut_at:.1f} s after the cut")
    assert fleet.round()["round"] == number
    assert fleet.history(number) is None, "the cloud cannot have closed it"

    fleet.until("the coordinator to know", lambda: fleet.round()["gateways_ready"] == 1)
    print(f"the cloud knows {time.monotonic() - cut_at:.1f} s after the cut")
    fleet.kill("north-gateway")
    started = time.time()
    fleet.until("the round again", lambda: fleet.has_open("north-gateway", number, since=started))
    time.sleep(max(0.0, OUTAGE - (time.monotonic() - cut_at)))
    fleet.reconnect()
    taken = fleet.until("the round's end", lambda: fleet.history(number))
    print(f"round {number} closed {taken:.1f} s after the uplink was back")
    row = fleet.history(number)
    assert row is not None
    assert (row["outcome"], row["contributors"]) == ("committed", 6)
    fleet.until("both sites", lambda: fleet.round()["gateways_ready"] == 2)
    check_the_books(fleet)


def test_a_gateway_that_is_killed_in_a_round_keeps_what_it_accepted(fleet: ComposeFleet) -> None:
    """1. one device of the site holds a receipt; 2. its gateway is killed; 3. the others wake up; 4. it has all."""
    fleet.pause()
    number = fleet.open_round()
    first, *rest = NORTH
    fleet.wake(first)
    fleet.until("a receipt", lambda: number in fleet.accepted(first))
    assert fleet.history(number) is None
    fleet.kill("north-gateway")
    killed_at = time.monotonic()
    fleet.wake(*rest)
    fleet.until("the round's end", lambda: fleet.history(number))
    print(f"round {number} closed {time.monotonic() - killed_at:.1f} s after the gateway was killed")
    row = fleet.history(number)
    assert row is not None
    assert (row["outcome"], row["contributors"]) == ("committed", 6)
    check_the_books(fleet)


def test_rounds_do_not_wait_for_a_disconnected_site(fleet: ComposeFleet) -> None:
    fleet.pause()
    fleet.cut()
    noticed = fleet.until("the coordinator to know", lambda: fleet.round()["gateways_ready"] == 1)
    print(f"noticed {noticed:.1f} s after the cut")
    number = fleet.round()["round"]
    fleet.operator("round", "resume")
    taken = fleet.until("rounds of the other site", lambda: fleet.round()["round"] >= number + 3)
    print(f"three rounds of one site in {taken:.1f} s")
    of_one_site = (fleet.history(number + 1), fleet.history(number + 2))
    assert [row and row["contributors"] for row in of_one_site] == [3, 3]
    assert [fleet.awaited()[number + each] for each in (1, 2)] == [{"main"}] * 2
    fleet.reconnect()
    fleet.until("both sites", lambda: fleet.round()["gateways_ready"] == 2)
    fleet.until("a round of both", lambda: fleet.round()["history"][-1]["contributors"] == 6)
    check_the_books(fleet)


@pytest.mark.parametrize("service", ["north-gateway", "hub", "coordinator"])
def test_fleet_resumes_full_rounds_after_a_container_is_killed(fleet: ComposeFleet, service: str) -> None:
    fleet.kill(service)
    taken = fleet.wait_for_round(6)
    print(f"a round of all that opened after {service} was killed was over in {taken:.1f} s")
    check_the_books(fleet)


def check_the_books(fleet: ComposeFleet) -> None:
    """Each receipt of a round that awaited its site is counted, nothing without one is; all hold the latest file."""
    fleet.pause()
    # The window that coordinator and devices both still list.
    accepted = {name: fleet.accepted(name) for name in DEVICES}
    first = max(map(min, accepted.values()))
    history = {row["round"]: row["contributors"] for row in fleet.round()["history"][-20:] if row["round"] >= first}
    awaited, ids = fleet.awaited(), {name: fleet.member(name) for name in DEVICES}
    for number, counted in fleet.contributors(history).items():
        with_receipt = [name for name in DEVICES if number in accepted[name]]
        owed = {ids[name] for name in with_receipt if site(name) in awaited[number]}
        assert owed <= set(counted) <= {ids[name] for name in with_receipt}, number
        assert len(set(counted)) == history[number], number
    # A device's last contribution is pending, and counts if its round made a version.
    pending = "select count(*) from devices join rounds on number = pending where version > 0"
    totals = f"select (select sum(contributions) from devices) + ({pending}), (select sum(participants) from rounds)"
    ((of_devices, of_rounds),) = fleet.query(totals)
    assert of_devices == of_rounds
    latest = fleet.latest()
    for name in DEVICES:
        fleet.until(f"{name} to hold the latest version", partial(holds, fleet, name, latest))
    fleet.operator("round", "resume")


def holds(fleet: ComposeFleet, name: str, digest: str) -> bool:
    return fleet.held(name) == digest


def site(device: str) -> str:
    return "north" if device in NORTH else "main"
