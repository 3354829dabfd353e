"""The helper's state machine: rotates keys, and decides whether masks may be released. No I/O.

1. A key is generated every period and is valid for two, so a round that starts with the latest key has a full period to
   finish. Its secret is destroyed once no round that names it can be open.
2. The helper accepts one plan per round, answers once per round and gateway, and includes a device in one sum per
   round. Two sums of a round that differ in one device would reveal that device's mask.
3. A repeated request gets the stored answer, even after a revocation or rotation. A different one gets `conflict`.
4. Answers are deleted only together with the key, without which no request of that round can be answered.
"""

from __future__ import annotations

from collections.abc import Iterable
from enum import StrEnum
from typing import ClassVar, Final, assert_never

from fleetfed.cloud_coordinator.helper import events as ev
from fleetfed.cloud_coordinator.helper.events import Key
from fleetfed.cloud_coordinator.helper.request import Claim
from fleetfed.shared.errors import RejectReason
from fleetfed.shared.machine import Machine, TimerFired
from fleetfed.shared.wire.envelope import Digest
from fleetfed.shared.wire.masking import KEY_SIZES, SEALED_BOX

SKEW: Final = 5 * 60 * 1000
"""Tolerated difference between clocks in milliseconds."""


class HelperState(StrEnum):
    """Whether the helper has a key."""

    STARTING = "starting"
    SERVING = "serving"


class HelperMachine(Machine[HelperState, ev.Event, ev.Instruction]):
    """The helper's state machine, which enforces the rules of this module.

    Args:
        period: Milliseconds between two keys.
        suite: Suite of new keys.
        keys: Keys on disk.
        claims: Claims of the answers on disk.
    """

    NAME = "helper"
    MOVES: ClassVar = {HelperState.STARTING: {HelperState.SERVING}}

    def __init__(
        self, *, period: int, suite: int = SEALED_BOX, keys: Iterable[Key] = (), claims: Iterable[Claim] = ()
    ) -> None:
        super().__init__(HelperState.STARTING)
        self.period = period
        self._key_size = KEY_SIZES[suite]
        self.keys = sorted(keys, key=lambda key: key.issued)
        self._answers: dict[tuple[int, str], Claim] = {}
        self._answered_requests: dict[Digest, Claim] = {}
        self._plans: dict[int, Digest] = {}
        self._devices: dict[int, dict[str, str]] = {}
        self._making = False
        for claim in claims:
            self._remember(claim)

    @property
    def current(self) -> Key | None:
        """Return the key for new plans."""
        return self.keys[-1] if self.keys else None

    def key(self, message: bytes) -> Key | None:
        """Return the key of this signed message, or None if it is not, or no longer, the helper's."""
        return next((key for key in self.keys if key.message == message), None)

    @property
    def claims(self) -> tuple[Claim, ...]:
        """Return the claims answered with the remaining keys."""
        return tuple(self._answers.values())

    def next_deadline(self) -> int | None:
        """Return when a key must be made or destroyed."""
        if self.current is None or self._making:
            return None
        return min(self.current.issued + self.period, *(key.expires + SKEW + 1 for key in self.keys))

    def validate(self) -> None:
        """Assert that no device is in two sums, and that every stored claim has its key."""
        assert len(self._answered_requests) == len(self._answers)
        live = {key.public for key in self.keys}
        members: dict[int, int] = {}
        for claim in self._answers.values():
            assert claim.key in live
            assert self._plans[claim.round] == claim.plan
            members[claim.round] = members.get(claim.round, 0) + len(claim.devices)
        assert {number: len(devices) for number, devices in self._devices.items()} == members

    def _decide(self, event: ev.Event, now: int) -> list[ev.Instruction]:
        match event:
            case ev.Restored() | TimerFired():
                return self._rotate_keys(now)
            case ev.KeyStored(key):
                return self._use_key(key)
            case ev.HelperConnected():
                return [ev.PublishKey(self.current.message)] if self.current else []
            case ev.MasksRequested(request_hash, request):
                known = self._answered_requests.get(request_hash)
                return [ev.Send(known.round, known.gateway) if known else ev.Verify(request_hash, request)]
            case ev.RequestVerified(request):
                rejection = self._conflict(request.claim)
                return [ev.StoreMasks(request) if rejection is None else rejection]
            case ev.MasksStored(claim):
                self._remember(claim)
                return [ev.Send(claim.round, claim.gateway)]
            case _:
                assert_never(event)

    # --- Keys ----------------------------------------------------------------------------------------------------

    def _rotate_keys(self, now: int) -> list[ev.Instruction]:
        out: list[ev.Instruction] = []
        void = tuple(key for key in self.keys if key.expires + SKEW < now)
        if void:
            self.keys = [key for key in self.keys if key not in void]
            self._forget({key.public for key in void})
            out.append(ev.DestroyKeys(tuple(key.public for key in void)))
        current = self.current
        # A key made while the clock was ahead must not live longer for that.
        fresh = current is not None and current.issued - SKEW <= now < current.issued + self.period
        # The latest key may have another suite if the settings changed.
        if current is None or not fresh or len(current.public) != self._key_size:
            if not self._making:
                self._making = True
                out.append(ev.MakeKey(issued=now, expires=now + 2 * self.period))
        elif self.state is HelperState.STARTING:
            self.state = HelperState.SERVING
        return out

    def _use_key(self, key: Key) -> list[ev.Instruction]:
        self._making = False
        self.keys.append(key)
        self.state = HelperState.SERVING
        return [ev.PublishKey(key.message)]

    # --- Requests ------------------------------------------------------------------------------------------------

    def _conflict(self, claim: Claim) -> ev.RejectMasks | None:
        """Return the rejection of a claim that conflicts with earlier answers; None for one to answer."""
        if self._plans.get(claim.round, claim.plan) != claim.plan:
            return ev.RejectMasks(
                RejectReason.CONFLICT, f"the helper has already answered another plan for round {claim.round}"
            )
        if (claim.round, claim.gateway) in self._answers:
            return ev.RejectMasks(
                RejectReason.CONFLICT,
                f"the helper has already sent different masks for {claim.gateway} in round {claim.round}",
            )
        taken = self._devices.get(claim.round, {})
        for device in sorted(claim.devices & taken.keys()):
            return ev.RejectMasks(RejectReason.CONFLICT, f"{device} is already in the sum of {taken[device]}")
        if not any(key.public == claim.key for key in self.keys):
            return ev.RejectMasks(RejectReason.EXPIRED, "the key that the plan names was destroyed")
        return None

    def _remember(self, claim: Claim) -> None:
        self._answers[claim.round, claim.gateway] = claim
        self._answered_requests[claim.request_hash] = claim
        self._plans[claim.round] = claim.plan
        self._devices.setdefault(claim.round, {}).update(dict.fromkeys(claim.devices, claim.gateway))

    def _forget(self, keys: set[bytes]) -> None:
        kept = [claim for claim in self._answers.values() if claim.key not in keys]
        for memory in (self._answers, self._answered_requests, self._plans, self._devices):
            memory.clear()
        for claim in kept:
            self._remember(claim)
