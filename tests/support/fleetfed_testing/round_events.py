"""What a gateway's machines are told in a test: updates, proposals and commits of one plan, by the names of devices."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any, TypeVar

from fleetfed.gateway import events as ev
from fleetfed.shared.wire.envelope import MessageId, digest
from fleetfed_testing.signed_fleet import SignedFleet

K = TypeVar("K")

FLEET = SignedFleet()
PLAN, MESSAGE = FLEET.plan(1, tiers=2)
MASKED, _ = FLEET.plan(1, tiers=2, secure=FLEET.secure(minimum_cohort=2))
HASH = MESSAGE.header.hash


def name_of(text: str) -> MessageId:
    return MessageId(digest(text.encode())[:16])


def update(device: str, *, version: int = 0, plan: bytes = HASH, size: int = 100) -> ev.UpdateArrived:
    text = f"{device}/{version}"
    return ev.UpdateArrived(
        member=device,
        serial=int.from_bytes(device.encode(), "big"),
        plan=plan,
        message_id=name_of(text),
        header=digest(text.encode()),
        size=size,
        payload=ev.UpdatePayload(b"", b"", None),
    )


def declined(device: str, reason: str = "busy") -> ev.DeclineArrived:
    return ev.DeclineArrived(member=device, plan=HASH, message_id=name_of(device), header=digest(b"x"), reason=reason)


def child(gateway: str, *members: str, version: int = 0) -> ev.ChildProposalArrived:
    """A proposal. The first letter of each member's name is its site."""
    text = f"{gateway}/{version}"
    return ev.ChildProposalArrived(
        member=gateway,
        plan=HASH,
        message_id=name_of(text),
        header=digest(text.encode()),
        members={name_of(f"{member}/0"): member[0] for member in members},
        declined={},
        rejected={},
        raw=text.encode(),
    )


def child_reveal(gateway: str, count: int, *, commit: bytes, version: int = 0, **changes: Any) -> ev.ChildRevealArrived:
    text = f"{gateway}/reveal/{version}"
    return ev.ChildRevealArrived(
        member=gateway,
        plan=HASH,
        commit=commit,
        message_id=name_of(text),
        header=digest(text.encode()),
        count=count,
        raw=text.encode(),
        **changes,
    )


def commit(*members: str, gateway: str = "g", proposal: bytes | None = None, version: int = 0) -> ev.CommitArrived:
    text = f"commit/{version}/{sorted(members)}"
    return ev.CommitArrived(
        plan=HASH,
        gateway=gateway,
        proposal=digest(b"proposal") if proposal is None else proposal,
        header=digest(text.encode()),
        members=frozenset(name_of(f"{member}/0") for member in members),
        raw=text.encode(),
    )


MADE = ev.ProposalMade(plan=HASH, message_id=name_of("proposal"), header=digest(b"proposal"), raw=b"proposal")


def revealed(by: ev.CommitArrived) -> ev.RevealMade:
    return ev.RevealMade(plan=HASH, commit=by.header, message_id=name_of("reveal"), raw=b"reveal")


def kinds(instructions: list[Any]) -> list[str]:
    return [type(instruction).__name__ for instruction in instructions]


def only(kind: type[K], instructions: Iterable[ev.Instruction]) -> K:
    """Return the one instruction of a kind."""
    (found,) = [each for each in instructions if isinstance(each, kind)]
    return found
