"""Clock synchronization: a member times rounds by its own clock, or by the fleet's if its own is wrong. No I/O.

Rounds have deadlines, and a member whose clock is off by minutes would miss them all, or hold everybody up. So a node
compares the time in each live presence of its members with its own. If the times differ, the node answers with a signed
receipt for that presence, and the member uses the receipt's time from then on. The coordinator's clock is the fleet's:
every tier follows its upstream node.

1. A receipt counts only as the answer to the last presence, so that the fleet cannot be sent back in time by replaying
   an old one.
2. Each receipt replaces the previous one, whether it moves the time forward or back. So a coordinator whose clock was
   wrong for a moment has no lasting effect.
3. Certificates and trust metadata are still checked against the member's own clock, if that was ever set. So no node
   can undo an expiry.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Final

from fleetfed.shared.clock import Milliseconds, format_duration, format_time, steady_ms, unix_ms
from fleetfed.shared.trust.certificates import Certificate
from fleetfed.shared.wire.envelope import Digest, MessageId, digest
from fleetfed.shared.wire.messages import MemberState, Presence

CLOCK_TOLERANCE_MS: Final = 5_000
"""Smaller differences between two clocks are ignored."""

_COMPARE_INTERVAL_MS: Final = 86_400_000


def clock_answer(payload: bytes, presence: Presence, *, now: Milliseconds) -> tuple[MessageId, Digest] | None:
    """Return the id and hash for a receipt that tells a member the time; None if its clock agrees or it is not ready.

    Args:
        payload: the presence as it was received, not a retained copy.
        presence: the decoded payload.
        now: the node's time in unix milliseconds.
    """
    if presence.state is not MemberState.READY or abs(presence.since - now) <= CLOCK_TOLERANCE_MS:
        return None
    header = digest(payload)
    return MessageId(header[:16]), header


class FleetClock:
    """The fleet's time; call it to get unix milliseconds.

    Args:
        certificate: the member's certificate. A clock earlier than its ``not_before`` counts as never set.
        wall_clock: the wall clock, in unix milliseconds.
        steady: a monotonic clock, in milliseconds.
        last: a time that has certainly passed, used as the start if this machine's clock was never set.

    Attributes:
        certificate: the current certificate. Replace it when it is renewed.
    """

    def __init__(
        self,
        certificate: Certificate,
        *,
        wall_clock: Callable[[], int] = unix_ms,
        steady: Callable[[], int] = steady_ms,
        last: Milliseconds = 0,
    ) -> None:
        self.certificate = certificate
        self._wall_clock = wall_clock
        self._steady = steady
        self._wall_minus_steady_ms = wall_clock() - steady()
        self._presence_hash = Digest(b"")
        self._asked_at = steady()
        self._is_guessed = not self.is_set
        self._fleet_minus_steady_ms = max(certificate.not_before, last) - steady() if self._is_guessed else None

    def __call__(self) -> Milliseconds:
        """Return the fleet's time."""
        return (
            self._wall_clock() if self._fleet_minus_steady_ms is None else self._fleet_minus_steady_ms + self._steady()
        )

    @property
    def is_set(self) -> bool:
        """Return whether this machine's clock was ever set."""
        return self._wall_clock() >= self.certificate.not_before

    @property
    def offset(self) -> Milliseconds:
        """Milliseconds by which this machine's clock is ahead of the fleet's; 0 where they agree."""
        offset = 0 if self._fleet_minus_steady_ms is None else self._wall_clock() - self()
        return offset if abs(offset) > CLOCK_TOLERANCE_MS else 0

    @property
    def expiry_lead(self) -> Milliseconds:
        """Milliseconds to add to the fleet's time before checking the expiry of certificates and metadata (rule 3)."""
        return self.offset if self.is_set else 0

    def presence_sent(self, presence: bytes) -> None:
        """Remember the presence that is being published, so that its receipt can be matched."""
        self._presence_hash, self._asked_at = digest(presence), self._steady()

    @property
    def due(self) -> bool:
        """Return whether to publish the presence again to compare the clocks: once a day, and after `detect_jump`."""
        return self._steady() - self._asked_at >= _COMPARE_INTERVAL_MS

    def detect_jump(self) -> bool:
        """Detect a jump of the wall clock; return whether the fleet's time changed with it."""
        steady = self._steady()
        gap = self._wall_clock() - steady
        jumped = abs(gap - self._wall_minus_steady_ms) > CLOCK_TOLERANCE_MS
        self._wall_minus_steady_ms = gap
        if not jumped:
            return False
        self._asked_at = steady - _COMPARE_INTERVAL_MS
        if self._is_guessed and self.is_set:
            self._is_guessed = False
            self._fleet_minus_steady_ms = None
        return self._fleet_minus_steady_ms is None

    def apply_receipt(self, header: bytes, issued_at: Milliseconds) -> bool:
        """Set the clock from a verified receipt, and return whether the time changed.

        Args:
            header: the hash that the receipt refers to.
            issued_at: when its sender signed it.
        """
        if header != self._presence_hash:
            return False
        self._presence_hash = Digest(b"")
        # Ignore a node whose clock is so far ahead that this member's own certificate would appear expired.
        if issued_at > self.certificate.not_after:
            return False
        steady = self._steady()
        before = self()
        round_trip_ms = steady - self._asked_at
        time = issued_at + round_trip_ms // 2
        if abs(time - before) <= max(CLOCK_TOLERANCE_MS, round_trip_ms):
            return False
        self._is_guessed = False
        self._fleet_minus_steady_ms = None if abs(self._wall_clock() - time) <= CLOCK_TOLERANCE_MS else time - steady
        return True

    def describe(self) -> str:
        """Return a warning with this machine's time, the fleet's time and the remedy; empty if the clocks agree."""
        if not self.offset:
            return ""
        wall_time = self._wall_clock()
        fleet_time = self()
        if self._is_guessed:
            return (
                f"this machine's clock was never set (it reads {format_time(wall_time)}); set it, for example with NTP"
            )
        side = "ahead of" if wall_time > fleet_time else "behind"
        return (
            f"this machine's clock reads {format_time(wall_time)}, "
            f"{format_duration(wall_time - fleet_time)} {side} the fleet's "
            f"({format_time(fleet_time)}): correct the clock that is wrong, "
            "for example with NTP (timedatectl set-ntp true)"
        )
