"""Verify the update headers in a proposal. Devices sign their headers, so the gateway need not be trusted.

Workers run this module, so it must not import the coordinator's database or configuration.
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Callable
from dataclasses import dataclass, replace
from typing import Final

from fleetfed.cloud_coordinator.coordinator.machine.gateway_messages import (
    MessageReference,
    ProposalVerified,
    UpdateHeader,
)
from fleetfed.shared.aggregate.lanes import LaneLayout
from fleetfed.shared.clock import Milliseconds
from fleetfed.shared.errors import RejectReason, RemoteProtocolError
from fleetfed.shared.round_scheme import widths
from fleetfed.shared.trust.certificates import claimed_site
from fleetfed.shared.trust.verifier import Verifier
from fleetfed.shared.wire.envelope import Digest, MessageKind, SignedHeader, decode_message, digest, parse_header
from fleetfed.shared.wire.messages import Plan, Proposal
from fleetfed.shared.wire.selection import check_invited, site_limit
from fleetfed.shared.wire.update import PLAIN_MODE_CODE, UpdateExtension, model_hash

_REASONS_LEAF_CANNOT_CHECK: Final = frozenset(
    {
        RejectReason.REVOKED,
        RejectReason.EXPIRED,
        RejectReason.EXPIRED_CERTIFICATE,
        RejectReason.BAD_BOX,
        RejectReason.NOT_SELECTED,
    }
)
"""Only these rejections count against an update's site. A leaf gateway checks everything else itself, so an update with
any other fault was injected elsewhere in the gateway tree."""


@dataclass(frozen=True, kw_only=True)
class HeaderRules(ABC):
    """The rules for the update headers of a round.

    Attributes:
        plan, hash: The plan that the headers must answer, and its header hash.
        layout: The layout of the plan's words.
        quarantined: The devices on the plan's quarantine list.
    """

    plan: Plan
    hash: Digest
    layout: LaneLayout
    quarantined: frozenset[str]

    @abstractmethod
    def check_shape(self, header: SignedHeader, extension: UpdateExtension) -> None:
        """Check that an update is masked if and only if the plan requires it.

        Raises:
            RemoteProtocolError: `WRONG_SHAPE`.
        """

    @abstractmethod
    def open_seed(self, header: SignedHeader) -> tuple[bytes, bytes]:
        """Return the hash of an update's mask seed and the key of its mask; both are empty without a mask.

        Raises:
            RemoteProtocolError: `BAD_BOX`: the coordinator cannot read the seed.
        """


class PlainHeaderRules(HeaderRules):
    """The rules for the update headers of a plain round."""

    def check_shape(self, header: SignedHeader, extension: UpdateExtension) -> None:
        """Check that an update is not masked."""
        del header
        if (extension.mode, extension.boxes) != (PLAIN_MODE_CODE, ()):
            detail = f"the update has mode {extension.mode}, but the plan is plain"
            raise RemoteProtocolError(RejectReason.WRONG_SHAPE, detail)

    def open_seed(self, header: SignedHeader) -> tuple[bytes, bytes]:
        """Return no seed and no key."""
        del header
        return b"", b""


def verify_proposal(
    signed: bytes, message: MessageReference, *, current: HeaderRules, verifier: Verifier, now: Milliseconds
) -> ProposalVerified:
    """Verify the headers of a proposal one by one; a bad one does not affect the others.

    Args:
        signed: The proposal as received. It is not copied into the result.
        message: Identifies the proposal.
        current: The rules of the open round.
        verifier: The verifier of the fleet. Only its certificate cache changes.
        now: The current time, in unix milliseconds.

    Raises:
        RemoteProtocolError: The proposal cannot be decoded, or is for another plan.
    """
    proposal = decode_message(Proposal, signed)[0]
    if proposal.plan != current.hash:
        raise RemoteProtocolError(RejectReason.WRONG_PLAN)
    members = []
    excluded = {}
    sites = {}
    keys: dict[bytes, bytes] = {}
    for raw in proposal.headers:
        try:
            member, key = _verify_header(raw, current=current, verifier=verifier, now=now)
        except RemoteProtocolError as error:
            name, site = _claimed_hash_and_site(raw)
            excluded[name] = error.reason
            if site is not None and error.reason in _REASONS_LEAF_CANNOT_CHECK:
                sites[name] = site
        else:
            if waited := proposal.waited.get(member.device):
                # Subtract the time before the device became ready. A restarted gateway overstates this wait, so a
                # result before the round opened is replaced by 0 (unknown).
                ended = member.signed_at - 1000 * waited
                member = replace(member, signed_at=ended if ended >= current.plan.opened else 0)
            members.append(member)
            keys[member.header] = key
    return ProposalVerified(
        message=message,
        plan=current.hash,
        members=tuple(members),
        excluded=excluded,
        sites=sites,
        declined=proposal.declined,
        rejected=proposal.rejected,
        processor=proposal.processor,
        keys=keys,
    )


def leave_out(
    proposal: ProposalVerified, reason: RejectReason, is_bad: Callable[[UpdateHeader], bool]
) -> ProposalVerified:
    """Return a proposal without the updates that match ``is_bad``. They count as left out for their sites."""
    bad = {member.header.hex(): member.site for member in proposal.members if is_bad(member)}
    return replace(
        proposal,
        members=tuple(member for member in proposal.members if not is_bad(member)),
        excluded=proposal.excluded | dict.fromkeys(bad, reason),
        sites=proposal.sites | bad,
    )


def _verify_header(
    raw: bytes, *, current: HeaderRules, verifier: Verifier, now: Milliseconds
) -> tuple[UpdateHeader, bytes]:
    """Verify one update's header against the plan; return it and the key of its mask.

    Raises:
        RemoteProtocolError: The first check that fails.
    """
    header = parse_header(raw)
    if header.size != len(raw):
        detail = f"the header is followed by {len(raw) - header.size} extra bytes"
        raise RemoteProtocolError(RejectReason.MALFORMED, detail)
    certificate = verifier.header(header, kind=MessageKind.UPDATE, now=now)
    plan = current.plan
    if header.fields.round != plan.round:
        detail = f"the update is for round {header.fields.round}, not round {plan.round}"
        raise RemoteProtocolError(RejectReason.WRONG_ROUND, detail)
    extension = UpdateExtension.decode(header)
    if extension.plan != current.hash:
        raise RemoteProtocolError(RejectReason.WRONG_PLAN)
    if extension.model_sha256 != model_hash(plan):
        raise RemoteProtocolError(RejectReason.WRONG_MODEL)
    layout = current.layout
    shape = (extension.bits, extension.lane_bits, extension.dimension, extension.meta_words)
    expected_shape = (*widths(plan), layout.dimension, layout.meta_words)
    if shape != expected_shape:
        detail = f"the update has the shape {shape}, but the plan requires {expected_shape}"
        raise RemoteProtocolError(RejectReason.WRONG_SHAPE, detail)
    current.check_shape(header, extension)
    eligibility = plan.eligibility
    if eligibility.fraction < 1:
        eligibility = replace(eligibility, fraction=site_limit(plan, current.hash, certificate.site))
    check_invited(current.hash, certificate.id, eligibility, current.quarantined)
    seed, key = current.open_seed(header)
    member = UpdateHeader(
        device=certificate.id,
        site=certificate.site,
        owner=certificate.owner,
        message_id=header.fields.message_id,
        header=header.hash,
        size=header.message_size,
        signed_at=header.fields.issued_at,
        usage=extension.usage,
        seed=seed,
        serial=certificate.serial,
    )
    return member, key


def _claimed_hash_and_site(raw: bytes) -> tuple[str, str | None]:
    """Return the hex hash that identifies a bad header, and its claimed site, or None if it cannot be parsed."""
    try:
        header = parse_header(raw)
    except RemoteProtocolError:
        return digest(raw).hex(), None
    return header.hash.hex(), claimed_site(header.certificate)
