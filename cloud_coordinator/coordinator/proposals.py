"""Verify the update headers in a proposal. Devices sign their headers, so the gateway need not be trusted."""

from __future__ import annotations

from typing import Final

from fleetfed.cloud_coordinator.coordinator.gateway_messages import (
    MessageReference,
    ProposalVerified,
    UpdateHeader,
)
from fleetfed.cloud_coordinator.coordinator.plain_updates import PlainUpdates
from fleetfed.shared.errors import RejectReason, RemoteProtocolError
from fleetfed.shared.trust.certificates import claimed_site
from fleetfed.shared.trust.verifier import Verifier
from fleetfed.shared.wire.envelope import MessageKind, digest, parse_header
from fleetfed.shared.wire.messages import Proposal
from fleetfed.shared.wire.selection import check_invited
from fleetfed.shared.wire.update import UpdateExtension

_LEAF_MAY_ADMIT: Final = frozenset(
    {
        RejectReason.REVOKED,
        RejectReason.EXPIRED,
        RejectReason.EXPIRED_CERTIFICATE,
        RejectReason.BAD_BOX,
        RejectReason.NOT_SELECTED,
    }
)
"""Reasons that a leaf gateway cannot check, or not yet. It rejects all others itself, so an update with one of those
came from elsewhere in the tree, and does not count against the site that it names."""


def verify_proposal(
    proposal: Proposal, message: MessageReference, signed: bytes, *, current: PlainUpdates, verifier: Verifier, now: int
) -> ProposalVerified:
    """Verify the headers of a proposal one by one; a bad one does not affect the others.

    Args:
        proposal: A proposal for this plan.
        message, signed: The message that it came in.
        current: The plan that the headers must answer.
        verifier: The verifier of the fleet. Only its certificate cache changes.
        now: The current time, in unix milliseconds.
    """
    members, excluded, sites = [], {}, {}
    for raw in proposal.headers:
        try:
            members.append(verify_header(raw, current=current, verifier=verifier, now=now))
        except RemoteProtocolError as error:
            name, site = _claims(raw)
            excluded[name] = error.reason
            if site is not None and error.reason in _LEAF_MAY_ADMIT:
                sites[name] = site
    found = ProposalVerified(
        message=message,
        signed=signed,
        plan=current.hash,
        members=tuple(members),
        excluded=excluded,
        sites=sites,
        declined=proposal.declined,
        rejected=proposal.rejected,
    )
    return current.check_sites(found, proposal)


def verify_header(raw: bytes, *, current: PlainUpdates, verifier: Verifier, now: int) -> UpdateHeader:
    """Verify one update's header against the plan.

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
    if extension.model_sha256 != plan.model_sha256:
        raise RemoteProtocolError(RejectReason.WRONG_MODEL)
    layout = current.ring.layout
    shape = (extension.bits, extension.lane_bits, extension.dimension, extension.meta_words)
    wanted = (plan.quantization.bits, plan.quantization.lane_bits, layout.dimension, layout.meta_words)
    if shape != wanted:
        detail = f"the update has the shape {shape}, but the plan requires {wanted}"
        raise RemoteProtocolError(RejectReason.WRONG_SHAPE, detail)
    current.check_shape(header, extension)
    check_invited(current.hash, certificate.id, plan.eligibility, current.quarantined)
    return UpdateHeader(
        device=certificate.id,
        site=certificate.site,
        owner=certificate.owner,
        message_id=header.fields.message_id,
        header=header.hash,
        size=header.message_size,
        signed_at=header.fields.issued_at,
        usage=extension.usage,
        seed=current.seed_of(header),
    )


def _claims(raw: bytes) -> tuple[str, str | None]:
    """Return the hash in hex by which a receipt names a bad header, and its site, if it can be parsed."""
    try:
        header = parse_header(raw)
    except RemoteProtocolError:
        return digest(raw).hex(), None
    return header.hash.hex(), claimed_site(header.certificate)
