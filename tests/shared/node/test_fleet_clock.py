"""Which time a member keeps rounds by, with two clocks that the tests set."""

from __future__ import annotations

import dataclasses

import pytest

from fleetfed.shared.node.fleet_clock import FleetClock, clock_answer
from fleetfed.shared.node.presence import OwnPresence
from fleetfed.shared.trust.certificates import Certificate, Role
from fleetfed.shared.wire import codec, limits
from fleetfed.shared.wire.messages import MemberState, Presence

T0 = 1_800_000_000_000
MINUTE, HOUR, DAY = 60_000, 3_600_000, 86_400_000
CERTIFICATE = Certificate(
    serial=7,
    role=Role.DEVICE,
    fleet="demo",
    id="d-07",
    site="north",
    not_before=T0 - DAY,
    not_after=T0 + 365 * DAY,
    public_key=bytes(32),
)


class Machine:
    """A member with a wall clock that is ``ahead``, and a node whose clock is right unless ``node_ahead``."""

    def __init__(self, ahead: int = 0) -> None:
        self.true = T0
        self.ahead = ahead
        self.node_ahead = 0
        self.clock = FleetClock(
            CERTIFICATE, wall_clock=lambda: self.true + self.ahead, steady=lambda: self.true - T0 + 5
        )
        self.presence = OwnPresence(CERTIFICATE, self.clock, software="test")

    @property
    def error(self) -> int:
        """Milliseconds by which the time that the member keeps is ahead."""
        return self.clock() - self.true

    def compare(self, *, takes: int = 20) -> bool:
        """Say the presence and hand over the answer, if any; return whether the time changed."""
        payload = self.presence.ready()
        self.true += takes // 2
        said = codec.decode(Presence, payload, limit=limits.MAX_SMALL_MESSAGE_BYTES)
        answer = clock_answer(payload, said, now=self.true + self.node_ahead)
        issued = self.true + self.node_ahead
        self.true += takes // 2
        return answer is not None and self.clock.apply_receipt(answer[1], issued)


@pytest.mark.parametrize("ahead", [-57 * 365 * DAY, -20 * MINUTE, -40_000, 40_000, 20 * MINUTE, 26 * HOUR])
def test_member_with_skewed_clock_synchronizes_to_fleet_time(ahead: int) -> None:
    machine = Machine(ahead)
    assert machine.compare()
    assert abs(machine.error) < 50
    assert machine.clock.offset == pytest.approx(ahead, abs=50)
    assert "UTC" in machine.clock.describe()
    machine.true += DAY
    assert abs(machine.error) < 50
    assert not machine.compare()


def test_clock_skew_of_a_few_seconds_is_ignored() -> None:
    machine = Machine(4_000)
    assert not machine.compare()
    assert (machine.clock.offset, machine.clock.describe()) == (0, "")


def test_fleet_clock_recovers_after_an_incorrect_time_from_the_node() -> None:
    machine = Machine()
    machine.node_ahead = 20 * HOUR
    assert machine.compare()
    assert machine.error == pytest.approx(20 * HOUR, abs=50)
    # Certificates and trust metadata are judged by the own clock all the while.
    assert machine.error + machine.clock.expiry_lead == pytest.approx(0, abs=50)
    machine.node_ahead = 0
    assert machine.compare()
    assert (machine.error, machine.clock.offset) == (0, 0)


def test_clock_reply_to_an_outdated_presence_is_ignored() -> None:
    machine = Machine(20 * MINUTE)
    old = machine.presence.ready()
    machine.true += 1
    machine.presence.ready()
    answer = clock_answer(old, codec.decode(Presence, old, limit=1000), now=machine.true)
    assert answer is not None
    assert not machine.clock.apply_receipt(answer[1], machine.true)
    assert machine.error == 20 * MINUTE


def test_clock_reply_is_ignored_when_round_trip_exceeds_the_skew() -> None:
    machine = Machine(20_000)
    assert not machine.compare(takes=60_000)
    assert machine.compare()


def test_system_clock_jump_triggers_resynchronization() -> None:
    machine = Machine(-20 * MINUTE)
    machine.compare()
    assert not machine.clock.detect_jump()
    assert not machine.clock.due
    machine.ahead = 0
    # The time that the member keeps was right before.
    assert not machine.clock.detect_jump()
    assert machine.clock.due
    assert machine.clock.offset == 0
    other = Machine()
    other.ahead = 3 * HOUR
    assert other.clock.detect_jump()
    assert other.clock.due


def test_unset_system_clock_starts_from_the_last_known_time() -> None:
    steady = [5]
    clock = FleetClock(CERTIFICATE, wall_clock=lambda: steady[0], steady=lambda: steady[0], last=T0)
    assert clock() == T0
    steady[0] += MINUTE
    assert clock() == T0 + MINUTE
    assert clock.expiry_lead == 0
    assert "never set" in clock.describe()


def test_node_time_beyond_the_member_certificate_expiry_is_ignored() -> None:
    machine = Machine()
    machine.node_ahead = 400 * DAY
    assert not machine.compare()
    assert machine.error == 0


def test_sleeping_presence_gets_no_clock_reply() -> None:
    payload = Machine(HOUR).presence.for_state(MemberState.SLEEPING)
    assert clock_answer(payload, codec.decode(Presence, payload, limit=1000), now=T0) is None


def test_renewed_certificate_allows_clock_sync_beyond_the_old_expiry() -> None:
    machine = Machine(HOUR)
    machine.true = CERTIFICATE.not_after + DAY
    assert not machine.compare()
    machine.clock.certificate = dataclasses.replace(CERTIFICATE, not_after=CERTIFICATE.not_after + 365 * DAY)
    assert machine.compare()
    assert abs(machine.error) < 50
