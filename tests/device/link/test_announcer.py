"""Covers which changes make a device publish its presence, and what it says when it stops."""

from typing import Any, cast

import pytest
from fleetfed_testing.signed_fleet import SignedFleet

from fleetfed.device.config import StopAs
from fleetfed.device.link.announcer import Announcer
from fleetfed.device.link.sender import Sender
from fleetfed.shared.clock import steady_ms, unix_ms
from fleetfed.shared.node.fleet_clock import FleetClock
from fleetfed.shared.node.presence import OwnPresence
from fleetfed.shared.trust.certificates import Role
from fleetfed.shared.wire.messages import MemberState, Presence
from fleetfed.shared.wire.presence import read_presence
from fleetfed.shared.wire.progress import Progress
from fleetfed.shared.wire.topics import Verb


class Broker:
    """A sender that keeps the presences that it is given."""

    def __init__(self) -> None:
        self.online = True
        self.presences: list[Presence] = []

    def send(self, verb: Verb, payload: bytes, **options: Any) -> None:
        assert (verb, options) == (Verb.STATE, {"retain": True})
        self.presences.append(read_presence(payload))


@pytest.fixture
def broker() -> Broker:
    return Broker()


@pytest.fixture
def announcer(broker: Broker) -> Announcer:
    certificate = SignedFleet(live=True).identity("d-1", Role.DEVICE).certificate
    clock = FleetClock(certificate, wall_clock=unix_ms, steady=steady_ms)
    return Announcer(OwnPresence(certificate, clock, software="test"), cast("Sender", broker))


def test_changes_while_offline_are_announced_once_after_the_reconnect(announcer: Announcer, broker: Broker) -> None:
    broker.online = False
    announcer.report_problem("unreadable")
    assert not broker.presences
    broker.online = True
    announcer.announce_changes()
    announcer.announce_changes()
    assert [(each.state, each.problem) for each in broker.presences] == [(MemberState.NOT_READY, "unreadable")]


def test_the_speed_is_announced_when_it_changes_by_a_quarter_and_a_second(announcer: Announcer, broker: Broker) -> None:
    for work_time in (200, 1200, 10_000, 12_500, 7500, 12_501):
        announcer.report_speed(work_time)
    assert [each.work_time for each in broker.presences] == [200, 10_000, 12_501]


def test_a_failure_is_forgotten_after_ten_updates(announcer: Announcer, broker: Broker) -> None:
    announcer.report_failure("training_hung", 7)
    for _ in range(9):
        announcer.on_update_made()
    assert [(each.failure, each.failure_round) for each in broker.presences] == [("training_hung", 7)]
    announcer.on_update_made()
    assert [(each.failure, each.failure_round) for each in broker.presences[1:]] == [("", 0)]


def test_the_end_of_an_upload_does_not_hide_a_download(announcer: Announcer, broker: Broker) -> None:
    announcer.report_transfer("download", Progress(100, done=40, now=0))
    announcer.report_transfer("upload", None)
    assert [(each.transfer, each.transfer_percent) for each in broker.presences] == [("download", 40)]
    announcer.report_transfer("download", None)
    assert broker.presences[-1].transfer == ""


def test_goodbye_reports_sleeping_only_if_the_device_is_ready(announcer: Announcer) -> None:
    assert read_presence(announcer.goodbye(StopAs.SLEEPING)).state is MemberState.SLEEPING
    announcer.report_rest("power")
    assert read_presence(announcer.goodbye(StopAs.SLEEPING)).state is MemberState.RESTING
    assert read_presence(announcer.goodbye_after_disk_failure()).state is MemberState.NOT_READY


def test_a_pause_hides_a_problem_with_the_data_until_it_ends(announcer: Announcer, broker: Broker) -> None:
    announcer.report_problem("unreadable")
    announcer.report_rest("paused", paused=True)
    announcer.report_problem("data_unfit")
    announcer.report_rest("")
    assert [each.problem for each in broker.presences] == ["unreadable", "paused", "data_unfit"]
