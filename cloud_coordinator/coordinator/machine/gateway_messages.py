"""The verified content of gateways' proposals and reveals."""

from __future__ import annotations

from dataclasses import dataclass, field

from fleetfed.shared.aggregate.accumulator import PartialSum
from fleetfed.shared.clock import Milliseconds
from fleetfed.shared.errors import RejectReason
from fleetfed.shared.wire.envelope import Digest, MessageId
from fleetfed.shared.wire.update import Usage


@dataclass(frozen=True, slots=True, kw_only=True)
class UpdateHeader:
    """One verified header of an update.

    Attributes:
        device, site, owner: The sender, as its certificate specifies.
        message_id: The message id of the update.
        header: Hash of the header.
        size: Bytes of the update as it was sent.
        signed_at: When the device signed it, in unix milliseconds by its clock; 0 from a device without a clock.
            The time for which the device was off or resting in the round is subtracted.
        usage: The resource usage that the device reports, or None.
        seed: Hash of its mask seed, in secure mode; never stored.
        serial: The serial number of its certificate; never stored.
    """

    device: str
    site: str
    owner: str = ""
    message_id: MessageId
    header: Digest
    size: int
    signed_at: Milliseconds = 0
    usage: Usage | None = None
    seed: bytes = field(default=b"", repr=False, compare=False)
    serial: int = field(default=0, compare=False)


@dataclass(frozen=True, slots=True, kw_only=True)
class MessageReference:
    """The sender, id and header hash of a verified message, which its receipt repeats."""

    gateway: str
    message_id: MessageId
    header: Digest


@dataclass(frozen=True, slots=True, kw_only=True)
class ProposalVerified:
    """A gateway's proposal, each of its headers verified.

    Attributes:
        message: The proposal.
        signed: The proposal, byte for byte as received.
        plan: The plan that it names.
        members: The valid headers, in the proposal's order.
        excluded: The reason for each bad header, by its hash in hex.
        sites: The site of each invalid header that its leaf gateway could not have detected, by its hash in hex.
        declined, rejected: The subtree's counts, by reason.
        processor: The processor milliseconds of the subtree's gateways, by site.
        keys: The key of each good header's mask, by the header's hash, in secure mode; never stored.
    """

    message: MessageReference
    signed: bytes = field(default=b"", repr=False)
    plan: Digest
    members: tuple[UpdateHeader, ...]
    excluded: dict[str, RejectReason] = field(default_factory=dict)
    sites: dict[str, str] = field(default_factory=dict)
    declined: dict[str, int] = field(default_factory=dict)
    rejected: dict[str, int] = field(default_factory=dict)
    processor: dict[str, int] = field(default_factory=dict)
    keys: dict[bytes, bytes] = field(default_factory=dict, repr=False, compare=False)


@dataclass(frozen=True, slots=True, kw_only=True)
class RevealVerified:
    """A gateway's reveal, its sum unmasked and checked.

    Attributes:
        message: The reveal.
        plan, commit: The hashes that it names.
        count: Number of contributors that it claims.
        sum: Its sum, or None unless that is valid.
        stored: The sum as bytes, which are read again after a restart.
        failed: The `RejectReason` for which it does not count, or empty if it does.
        rejection: Whether the gateway rejected its commit. That is allowed, so its receipt is positive.
    """

    message: MessageReference
    plan: Digest
    commit: Digest
    count: int
    sum: PartialSum | None = field(default=None, repr=False, compare=False)
    stored: bytes = field(default=b"", repr=False)
    failed: str = ""
    rejection: bool = False
