"""The payloads of a member's state topic."""

from __future__ import annotations

from dataclasses import replace
from typing import Any

import pytest
from fleetfed_testing.signed_fleet import T0, SignedFleet

from fleetfed.shared.node.fleet_clock import FleetClock
from fleetfed.shared.node.presence import OwnPresence
from fleetfed.shared.trust.certificates import Role
from fleetfed.shared.wire.messages import MemberState
from fleetfed.shared.wire.presence import read_presence

CERTIFICATE = SignedFleet().identity("d-1", Role.DEVICE, "north").certificate


def own(time: Any = lambda: T0, **options: Any) -> OwnPresence:
    return OwnPresence(CERTIFICATE, FleetClock(CERTIFICATE, wall_clock=time, steady=time), software="test", **options)


@pytest.mark.parametrize(
    ("problem", "resting", "expected"),
    [
        ("", "", (MemberState.READY, "")),
        ("", "power", (MemberState.RESTING, "power")),
        ("data_missing", "power", (MemberState.NOT_READY, "data_missing")),
    ],
)
def test_presence_problem_takes_precedence_over_resting_state(
    problem: str, resting: str, expected: tuple[MemberState, str]
) -> None:
    presence = own()
    presence.problem, presence.resting = problem, resting
    said = read_presence(presence.ready())
    assert (said.state, said.problem) == expected


def test_will_of_an_earlier_connection_or_process_is_stale() -> None:
    presence = own()
    earlier, current = read_presence(presence.will()), read_presence(presence.will())
    last = read_presence(presence.ready())
    assert earlier.is_stale_will(last)
    assert not current.is_stale_will(last)
    assert current.is_stale_will(read_presence(own().ready())), "another process has started"


def test_sleeping_presence_and_will_omit_transfer_progress() -> None:
    presence = own()
    presence.transfer, presence.transfer_percent = "upload", 40
    said = map(read_presence, (presence.ready(), presence.for_state(MemberState.SLEEPING), presence.will()))
    assert [(each.transfer, each.transfer_percent) for each in said] == [("upload", 40), ("", 0), ("", 0)]


def test_presence_content_ignores_time_and_redacted_fields() -> None:
    now = T0
    presence = own(lambda: now, redact=lambda each: replace(each, work_time=0))
    before = presence.content()
    now += 1000
    presence.work_time = 7
    assert presence.content() == before
    presence.problem = "data_missing"
    assert presence.content() != before
