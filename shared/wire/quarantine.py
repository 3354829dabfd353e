"""The list of quarantined devices, which gateways and coordinator need and devices do not.

A plan names the list by its digest, so the list needs no separate signature, and the plan does not grow with it.
"""

from __future__ import annotations

from collections.abc import Collection

from fleetfed.shared.errors import RejectReason, RemoteProtocolError
from fleetfed.shared.wire import codec, limits
from fleetfed.shared.wire.envelope import digest
from fleetfed.shared.wire.messages import Plan, QuarantineList


def encode_quarantine(devices: Collection[str]) -> bytes:
    """Return the list as it is published; empty for no devices."""
    return codec.encode(QuarantineList(devices=tuple(sorted(devices)))) if devices else b""


def quarantine_digest(encoded: bytes) -> bytes:
    """Return the digest by which a plan names this list, or an empty one for the empty list."""
    return digest(encoded) if encoded else b""


def is_quarantine_of(plan: Plan, encoded: bytes) -> bool:
    """Return whether the plan names this list, or needs none."""
    return plan.eligibility.quarantine in (b"", quarantine_digest(encoded))


def quarantined_by(plan: Plan, encoded: bytes) -> frozenset[str]:
    """Return the ids of the devices that a plan leaves out; ``encoded`` is not read if the plan names no list.

    Raises:
        RemoteProtocolError: `BODY_MISMATCH`: the plan names another list; or as `codec.decode`.
    """
    if not plan.eligibility.quarantine:
        return frozenset()
    if not is_quarantine_of(plan, encoded):
        detail = f"the plan for round {plan.round} refers to a different quarantine list"
        raise RemoteProtocolError(RejectReason.BODY_MISMATCH, detail)
    return frozenset(codec.decode(QuarantineList, encoded, limit=limits.MAX_PLAN_BYTES).devices)
