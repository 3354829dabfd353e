"""Verified proposals and reveals, as the state machine receives them."""

from __future__ import annotations

from fleetfed.cloud_coordinator.coordinator.machine.gateway_messages import (
    MessageReference,
    ProposalVerified,
    RevealVerified,
    UpdateHeader,
)
from fleetfed.shared.wire.envelope import Digest, MessageId

PLAN = Digest(b"p" * 32)


def named(gateway: str, number: int = 0) -> MessageReference:
    return MessageReference(
        gateway=gateway,
        message_id=MessageId(number.to_bytes(16, "big")),
        header=Digest(gateway.encode().ljust(31, b"-") + bytes([number])),
    )


def member(device: str) -> UpdateHeader:
    return UpdateHeader(
        device=device,
        site="s",
        message_id=MessageId(device.encode().ljust(16)),
        header=Digest(device.encode().ljust(32)),
        size=1,
    )


def proposal(gateway: str, *devices: str, number: int = 0, plan: Digest = PLAN) -> ProposalVerified:
    members = tuple(member(device) for device in devices)
    return ProposalVerified(message=named(gateway, number), plan=plan, members=members)


def commit_hash(gateway: str) -> Digest:
    return Digest(b"commit " + gateway.encode().ljust(25))


def reveal(gateway: str, count: int, *, commit: Digest | None = None, number: int = 100) -> RevealVerified:
    return RevealVerified(message=named(gateway, number), plan=PLAN, commit=commit or commit_hash(gateway), count=count)
