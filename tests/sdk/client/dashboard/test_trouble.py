"""What needs somebody, from views as a fleet gives them."""

from __future__ import annotations

from typing import Any

from fleetfed_testing.replies import reply

from fleetfed.sdk.client.dashboard.trouble import Trouble, find_trouble
from fleetfed.sdk.client.dashboard.view import Site, View
from fleetfed.shared.control.replies import DeviceRow, QuarantineRow, RoundRow
from fleetfed.shared.wire.messages import ShortSite, Status

NOW = 1_800_000_000_000
MINUTE = 60_000
KINDS: dict[str, type[Any]] = {"rounds": RoundRow, "sites": Site, "devices": DeviceRow, "quarantined": QuarantineRow}
ROUND = {"round": 4, "outcome": "committed", "version": 5, "expected": 8, "committed": 8, "contributors": 8}


def site(name: str, **changes: Any) -> dict[str, Any]:
    row = {"id": f"g-{name}", "site": name, "state": "ready", "devices": 8, "lost": 0, "model_version": 5, "notes": []}
    return row | changes


def device(name: str, site: str, **changes: Any) -> dict[str, Any]:
    row = {"id": name, "site": site, "gateway": f"g-{site}", "state": "ready", "since": NOW - MINUTE, "heard": 0}
    return row | {"notes": []} | changes


def trouble(*short: ShortSite, **parts: Any) -> list[Trouble]:
    status = Status(state="finished", round=4, version=5, below_cohort=short)
    for name in parts.keys() & KINDS.keys():
        parts[name] = tuple(reply(KINDS[name], **row) for row in parts[name])
    return list(find_trouble(View(fleet="demo", operator="alice", status=status, **parts), now=NOW))


def test_healthy_fleet_reports_no_problems() -> None:
    assert trouble(rounds=(ROUND,), sites=(site("north"),), devices=(device("d-01", "north"),)) == []


def test_unreachable_coordinator_is_listed_first() -> None:
    quarantined = ({"device": "d-07", "reason": "sensor is broken"},)
    first, second = trouble(problem="the coordinator is lost; start it", quarantined=quarantined)
    assert (first.what, first.why) == ("This view is out of date.", "The coordinator is lost; start it.")
    assert (second.what, second.why) == ("d-07 is quarantined.", "Sensor is broken.")
    assert second.remedy is not None
    assert second.remedy.line == "fleetfed fleet unquarantine d-07"
    assert (second.remedy.command, second.remedy.arguments) == ("fleet.unquarantine", {"id": "d-07"})


def test_offline_site_is_reported_once_instead_of_per_device() -> None:
    gone = site("north", state="down", last_contact=NOW - 5 * MINUTE)
    devices = (device("d-01", "north", state="lost", notes=["its gateway is offline"]),)
    (found,) = trouble(ShortSite(site="north", devices=0, needed=5), sites=(gone,), devices=devices)
    assert found.what == "Site north is down."
    assert "was 5 min ago" in found.why
    assert found.severe


def test_sites_behind_a_dead_parent_are_named_in_the_parents_problem() -> None:
    sites = (
        site("north", state="down", last_contact=NOW),
        site("south", state="unreachable", parent="north", lost=8),
        site("ward", state="unreachable", parent="south", lost=8),
    )
    (problem,) = trouble(sites=sites)
    assert problem.why.endswith("Unreachable behind it: south, ward.")


def test_invited_site_and_site_without_its_devices_are_reported_once_each() -> None:
    problems = trouble(sites=(site("east", state="invited"), site("west", state="no_devices", lost=8)))
    assert [problem.what for problem in problems] == [
        "Site west has none of its usual devices.",
        "Site east was invited and has never connected.",
    ]


def test_lost_devices_are_grouped_by_site() -> None:
    lost = [device(f"d-0{number}", "north", state="lost") for number in range(1, 6)]
    (one,) = trouble(sites=(site("north", lost=1),), devices=(lost[0],))
    assert one.what == "d-01 is lost."
    assert one.why.endswith("Last heard 60 s ago.")
    (five,) = trouble(sites=(site("north", lost=5), site("south")), devices=tuple(lost))
    assert five.what == "d-01, d-02, d-03 and 2 more in north are lost."


def test_few_lost_devices_at_a_large_site_are_not_reported() -> None:
    assert trouble(sites=(site("north", devices=500, lost=9),)) == []
    (found,) = trouble(sites=(site("north", devices=500, lost=90),))
    assert found.what == "90 devices are lost."


def test_note_shared_by_several_devices_is_reported_once() -> None:
    notes = ["two processes use this identity", "quarantined"]
    devices = tuple(device(name, "north", notes=notes) for name in ("d-01", "d-02"))
    (found,) = trouble(devices=devices)
    assert found.what == "d-01, d-02: two processes use this identity."


def test_missing_devices_are_reported_only_for_the_last_round() -> None:
    missing = ROUND | {
        "committed": 5,
        "contributors": 5,
        "declined": {"labels": 2},
        "remedy": "`x` names them",
    }
    assert trouble(rounds=(missing, ROUND | {"round": 5})) == []
    (found,) = trouble(rounds=(ROUND, missing))
    assert found.what == "Round 4 lacked some devices."
    assert found.why == "2 declined: labels (2); 1 did not answer; `x` names them."


def test_two_rounds_without_a_version_are_severe() -> None:
    aborted = {"round": 4, "outcome": "aborted", "reason": "wrong rate", "expected": 0}
    (found,) = trouble(rounds=(ROUND, aborted))
    assert (found.what, found.why, found.severe) == ("Round 4 produced no version.", "Wrong rate.", False)
    (found,) = trouble(rounds=(aborted, aborted))
    assert found.severe


def test_quarantine_that_excludes_a_site_is_reported_once_as_severe() -> None:
    short = ShortSite(site="north", devices=4, needed=5, reasons={"quarantined": 1}, quarantined=("d-03",))
    left_out = ROUND | {"committed": 4, "contributors": 4, "excluded": {"below_minimum": 4}}
    asides = ({"device": "d-03", "reason": "sensor is broken"}, {"device": "d-09", "reason": "noise"})
    first, second = trouble(short, quarantined=asides, rounds=(left_out,))
    assert (first.what, first.severe) == ("Site north is excluded from rounds.", True)
    assert first.why.endswith("so it is excluded (quarantined: d-03); sensor is broken.")
    assert first.remedy is not None
    assert first.remedy.arguments == {"id": "d-03"}
    assert second.what == "d-09 is quarantined."


def test_undersized_site_suggests_lowering_minimum_cohort() -> None:
    (found,) = trouble(ShortSite(site="north", devices=4, needed=5))
    assert "`fleetfed round start --minimum-cohort 4` lowers the minimum" in found.why
