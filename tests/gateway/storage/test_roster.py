"""A gateway remembers its devices across restarts."""

from __future__ import annotations

from pathlib import Path

import pytest

from fleetfed.gateway.members.site import Members
from fleetfed.gateway.storage.roster import MAX_AWAY_MS, MIN_TIMESTAMP_WRITE_INTERVAL_MS, RosterFile
from fleetfed.shared.wire.messages import MemberState, Presence
from fleetfed.shared.wire.topics import MemberKind


def say(members: Members, name: str, state: MemberState, now: int = 1) -> None:
    presence = Presence(state=state, session=1, serial=ord(name), labels={"ward": "3"})
    members.take_presence(MemberKind.DEVICE, name, presence, now=now)


def restored(path: Path) -> dict[str, tuple[MemberState, int, dict[str, str]]]:
    RosterFile(path, members := Members(), now=1)
    return {name: (each.state, each.presence.serial, each.presence.labels) for name, each in members.devices()}


def test_roster_is_written_at_once_only_when_the_membership_changes(tmp_path: Path) -> None:
    roster = RosterFile(path := tmp_path / "roster.bin", members := Members(), now=1)
    for name in "abc":
        say(members, name, MemberState.READY)
    roster.save(1)
    path.unlink()
    say(members, "a", MemberState.LOST)
    roster.save(2)
    assert not path.exists()
    say(members, "b", MemberState.DISCONNECTED)
    members.revoke(frozenset({ord("c")}))
    roster.save(2)
    assert restored(path) == {
        "a": (MemberState.LOST, ord("a"), {"ward": "3"}),
        "b": (MemberState.DISCONNECTED, ord("b"), {"ward": "3"}),
    }
    roster.save(1 + MAX_AWAY_MS)
    assert restored(path) == {}


def test_corrupt_roster_is_ignored(tmp_path: Path) -> None:
    (path := tmp_path / "roster.bin").write_bytes(bytes(50))
    assert restored(path) == {}


@pytest.mark.parametrize(("uptime", "is_last"), [(MIN_TIMESTAMP_WRITE_INTERVAL_MS, False), (5000, True)])
def test_restart_keeps_how_long_devices_were_away(tmp_path: Path, uptime: int, is_last: bool) -> None:
    roster = RosterFile(path := tmp_path / "roster.bin", members := Members(), now=1)
    for name in "ab":
        say(members, name, MemberState.LOST)
    roster.save(1)
    say(members, "b", MemberState.READY, now=3001)
    roster.save(1 + uptime, is_last=is_last)
    roster = RosterFile(path, members := Members(), now=MAX_AWAY_MS)
    assert [(MAX_AWAY_MS - each.seen, each.absence) for _, each in members.devices()] == [(uptime, 0), (0, 3000)]
    roster.save(2 * MAX_AWAY_MS - uptime)
    assert list(restored(path)) == ["b"]


@pytest.mark.parametrize("state", [MemberState.READY, MemberState.SLEEPING, MemberState.DISCONNECTED])
def test_a_device_that_is_off_keeps_its_software_and_release_after_a_crash(tmp_path: Path, state: MemberState) -> None:
    roster = RosterFile(path := tmp_path / "roster.bin", members := Members(), now=1)
    for release in (2, 4):
        presence = Presence(state=state, session=1, software="old", release=release)
        members.take_presence(MemberKind.DEVICE, "a", presence, now=1)
        roster.save(1)
    RosterFile(path, members := Members(), now=1)
    assert [(each.presence.software, each.presence.release) for _, each in members.devices()] == [("old", 4)]
    members.take_presence(MemberKind.DEVICE, "a", Presence(state=MemberState.LOST, session=1), now=1)
    assert [each.presence.release for _, each in members.devices()] == [4]
