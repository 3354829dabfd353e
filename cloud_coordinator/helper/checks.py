"""Verify the coordinator's request for masks, using only the signed messages.

Without these checks, gateway and coordinator could request the mask of a single device. The checks run in this order:

1. The plan is the coordinator's, satisfies the policy, is masked, is still open and names one of this helper's keys.
2. The proposal is from a gateway and is for that plan.
3. The commit is from the coordinator and is for that proposal and gateway.
4. Every member was proposed and appears once. Its header is from a certified, unrevoked device and matches the plan.
5. Each site and each bucket has enough members and owners, and not too many updates are left out.
6. With buckets, each site's nonce matches its commitment.
7. Every seed is sealed for this helper, is bound to its header and is not shared with another update.
"""

from __future__ import annotations

import itertools
from collections import Counter
from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass, replace
from typing import Final, TypeVar

from fleetfed.cloud_coordinator.helper.events import Key
from fleetfed.cloud_coordinator.helper.request import CheckedRequest, Claim
from fleetfed.cloud_coordinator.helper.state_machine import SKEW
from fleetfed.shared.aggregate.lanes import LaneLayout
from fleetfed.shared.aggregate.scheme import derive_scheme
from fleetfed.shared.errors import RejectReason, RemoteProtocolError
from fleetfed.shared.secure.box import Recipient, SealSecret
from fleetfed.shared.secure.buckets import assign_buckets, check_nonce
from fleetfed.shared.secure.masking import binding_of, body_size, mask_key, open_seed
from fleetfed.shared.trust.certificates import Certificate, claimed_site
from fleetfed.shared.trust.verifier import Verifier
from fleetfed.shared.wire import limits
from fleetfed.shared.wire.envelope import Digest, MessageId, MessageKind, SignedHeader, parse_header
from fleetfed.shared.wire.masking import MAX_NAMED, MaskRequest, SecureAggregation, check_key
from fleetfed.shared.wire.messages import Commit, Mode, Plan, Proposal
from fleetfed.shared.wire.quarantine import quarantined_by
from fleetfed.shared.wire.selection import is_invited
from fleetfed.shared.wire.update import SECURE, UpdateExtension

T = TypeVar("T")

_BOXES: Final = 3
_LEAF_MAY_ADMIT: Final = frozenset(
    {
        RejectReason.REVOKED,
        RejectReason.EXPIRED,
        RejectReason.EXPIRED_CERTIFICATE,
        RejectReason.NOT_SELECTED,
    }
)
"""Rejections of a header that its leaf gateway cannot detect, or not yet."""


class BadSeedsError(RemoteProtocolError):
    """Seeds that the devices themselves corrupted. Nobody else can sign a header with a box that does not open.

    Attributes:
        devices: Ids of these devices; at most `MAX_NAMED` of them.
    """

    def __init__(self, reason: RejectReason, devices: Iterable[str]) -> None:
        found = sorted(devices)
        self.devices = tuple(found[:MAX_NAMED])
        super().__init__(reason, f"{len(found)} devices, including {', '.join(found[:3])}")


def _rejected(reason: RejectReason, detail: str) -> RemoteProtocolError:
    return RemoteProtocolError(reason, detail)


@dataclass(frozen=True, slots=True)
class _Member:
    header: SignedHeader
    certificate: Certificate


def verify(
    request: MaskRequest,
    request_hash: Digest,
    *,
    verifier: Verifier,
    key: Callable[[bytes], Key | None],
    secret: Callable[[bytes], SealSecret],
    now: int,
) -> CheckedRequest:
    """Run all checks of this module on a request.

    Args:
        request: Decoded request from a message that the coordinator signed.
        request_hash: Hash of the request's body.
        verifier: Verifier of the fleet.
        key: Returns the helper's key for a signed `SealKey`, or None if the key is not the helper's.
        secret: Returns the secret key of a public key.
        now: The current time, in unix milliseconds.

    Raises:
        RemoteProtocolError: The first check that fails; where it is the last one, `BadSeedsError`.
    """
    plan, plan_hash, own = _plan(request, verifier=verifier, key=key, now=now)
    secure = plan.secure
    assert secure is not None
    layout = layout_of(plan)
    most = limits.max_proposal(plan.quorum.cohort_cap)
    proposal, proposal_header, gateway = _open(verifier, request.proposal, Proposal, MessageKind.PROPOSE, now, most)
    if proposal.plan != plan_hash or proposal_header.fields.round != plan.round:
        raise _rejected(RejectReason.WRONG_PLAN, "the proposal is for a different plan")
    commit, commit_header, _ = _open(verifier, request.commit, Commit, MessageKind.COMMIT, now, most)
    if commit.plan != plan_hash or commit_header.fields.round != plan.round:
        raise _rejected(RejectReason.WRONG_PLAN, "the commit is for a different plan")
    if commit.proposal != proposal_header.hash or commit.gateway != gateway.id:
        raise _rejected(RejectReason.NOT_PROPOSED, "the commit refers to a different proposal")
    members, left_out = _members(proposal, commit)
    quarantined = quarantined_by(plan, request.quarantine)

    def check(header: SignedHeader) -> Certificate:
        return _check_header(header, plan, plan_hash, layout, quarantined=quarantined, verifier=verifier, now=now)

    checked = {name: _verified(headers, check) for name, headers in members.items()}
    sites = _by_site(checked)
    _check_sites(sites, _sites_left_out(left_out, check), plan, secure)
    groups = _groups(sites, request.nonces, proposal, commit, secure)
    keys = _mask_keys(checked, secret(own.public))
    claim = Claim(
        request_hash=request_hash,
        round=plan.round,
        plan=plan_hash,
        gateway=gateway.id,
        key=own.public,
        devices=frozenset(member.certificate.id for member in checked.values()),
    )
    sums = tuple(tuple(keys[name] for name in group) for group in groups)
    return CheckedRequest(claim=claim, commit=commit_header.hash, sums=sums, n_words=layout.n_words)


def layout_of(plan: Plan) -> LaneLayout:
    """Return the layout of a plan's words, which depends on the number of tensors but not on their sizes.

    Raises:
        RemoteProtocolError: `WRONG_SHAPE`: the plan is inconsistent.
    """
    tensors = len(plan.quantization.clips)
    if plan.sketch:
        if plan.coordinates > plan.dimension:
            detail = f"the sketch has {plan.coordinates} slots, but the model has only {plan.dimension} values"
            raise _rejected(RejectReason.WRONG_SHAPE, detail)
        # The helper does not know the model, only the words that are sent, and the layout needs no more.
        return derive_scheme(replace(plan, dimension=plan.coordinates), plan.sketch).ring.layout
    if plan.dimension < tensors:
        raise _rejected(
            RejectReason.WRONG_SHAPE,
            f"the plan's dimension ({plan.dimension}) is less than its tensor count ({tensors})",
        )
    return derive_scheme(plan, (plan.dimension - tensors + 1, *(1,) * (tensors - 1))).ring.layout


def _plan(
    request: MaskRequest, *, verifier: Verifier, key: Callable[[bytes], Key | None], now: int
) -> tuple[Plan, Digest, Key]:
    plan, header, _ = verifier.open(request.plan, Plan, kind=MessageKind.PLAN, now=now)
    verifier.check_plan(plan, now=now)
    if plan.mode is not Mode.SECURE or plan.secure is None or not plan.secure.helper:
        raise _rejected(RejectReason.WRONG_PLAN, "the plan does not specify a helper")
    if header.fields.round != plan.round:
        raise _rejected(
            RejectReason.WRONG_ROUND,
            f"the plan is for round {plan.round}, but its header specifies round {header.fields.round}",
        )
    if now > plan.expires + SKEW:
        raise _rejected(RejectReason.LATE, f"round {plan.round} expired at {plan.expires} (Unix ms)")
    own = key(plan.secure.helper)
    if own is None:
        raise _rejected(RejectReason.WRONG_PLAN, "the plan specifies a key that this helper does not have")
    check_key(plan.secure.suite, own.public)
    if plan.expires > own.expires:
        raise _rejected(
            RejectReason.EXPIRED,
            f"the round ends at {plan.expires}, but the helper's key expires at {own.expires} (Unix ms)",
        )
    return plan, header.hash, own


def _open(
    verifier: Verifier, data: bytes, cls: type[T], kind: MessageKind, now: int, limit: int
) -> tuple[T, SignedHeader, Certificate]:
    fields = parse_header(data).fields
    if max(fields.body_size, fields.raw_size) > limit:
        raise _rejected(RejectReason.TOO_LARGE, f"the {kind.name} message exceeds the limit of {limit} bytes")
    return verifier.open(data, cls, kind=kind, now=now)


def _members(proposal: Proposal, commit: Commit) -> tuple[dict[MessageId, list[SignedHeader]], list[SignedHeader]]:
    """Return the candidate headers of each committed member, usually one, and of each member that was left out."""
    names = [MessageId(commit.members[at : at + 16]) for at in range(0, len(commit.members), 16)]
    if len(commit.members) % 16 or not names or any(a >= b for a, b in itertools.pairwise(names)):
        raise _rejected(
            RejectReason.MALFORMED, f"the commit's member list ({len(commit.members)} bytes) is malformed or not sorted"
        )
    found: dict[MessageId, list[SignedHeader]] = {name: [] for name in names}
    left_out: list[SignedHeader] = []
    for raw in dict.fromkeys(proposal.headers):
        try:
            header = parse_header(raw)
        except RemoteProtocolError:
            continue
        if header.size != len(raw):
            continue
        meant = header.hash.hex() not in commit.excluded
        (found[header.fields.message_id] if meant and header.fields.message_id in found else left_out).append(header)
    if missing := sum(not headers for headers in found.values()):
        raise _rejected(RejectReason.NOT_PROPOSED, f"the proposal is missing {missing} of the commit's members")
    return found, left_out


def _verified(headers: Iterable[SignedHeader], check: Callable[[SignedHeader], Certificate]) -> _Member:
    """Return the valid header among the candidates: in a tree, another gateway may have added junk with the same id."""
    good: list[_Member] = []
    rejected: RemoteProtocolError | None = None
    for header in headers:
        try:
            good.append(_Member(header, check(header)))
        except RemoteProtocolError as error:
            rejected = rejected or error
    if not good:
        assert rejected is not None
        raise rejected
    if len({member.header.hash for member in good}) > 1:
        raise _rejected(RejectReason.DUPLICATE, "two different headers have the same message ID")
    return good[0]


def _sites_left_out(
    headers: Iterable[SignedHeader], check: Callable[[SignedHeader], Certificate]
) -> Counter[str | None]:
    """Count per site the devices left out that its gateway may have accepted; junk in its name does not count."""
    sites: Counter[str | None] = Counter()
    for header in headers:
        try:
            check(header)
        except RemoteProtocolError as error:
            if error.reason not in _LEAF_MAY_ADMIT:
                continue
        sites[claimed_site(header.certificate)] += 1
    return sites


def _check_header(
    header: SignedHeader,
    plan: Plan,
    plan_hash: Digest,
    layout: LaneLayout,
    *,
    quarantined: frozenset[str],
    verifier: Verifier,
    now: int,
) -> Certificate:
    assert plan.secure is not None
    fields = header.fields
    certificate = verifier.header(header, kind=MessageKind.UPDATE, now=now)
    extension = UpdateExtension.decode(header)
    if extension.plan != plan_hash or fields.round != plan.round:
        raise _rejected(RejectReason.WRONG_PLAN, f"the update from {certificate.id} is for a different plan")
    if extension.model_sha256 != plan.model_sha256:
        raise _rejected(RejectReason.WRONG_MODEL, f"{certificate.id} trained a different model")
    shape = (extension.mode, extension.suite, extension.bits, extension.lane_bits, extension.dimension)
    due = (SECURE, plan.secure.suite, plan.quantization.bits, plan.quantization.lane_bits, layout.dimension)
    rest = (extension.meta_words, len(extension.boxes), fields.body_size, fields.raw_size, fields.compressed)
    size = body_size(layout.n_words)
    if (*shape, *rest) != (*due, layout.meta_words, _BOXES, size, size, False):
        raise _rejected(
            RejectReason.WRONG_SHAPE,
            f"the update from {certificate.id} does not match the plan (mode, suite, bits, lane bits and "
            f"dimension: {shape}; layout: {rest})",
        )
    if not is_invited(plan_hash, certificate.id, plan.eligibility, quarantined):
        raise _rejected(RejectReason.NOT_SELECTED, f"{certificate.id} was not selected for this round")
    return certificate


def _by_site(members: Mapping[MessageId, _Member]) -> dict[str, dict[MessageId, _Member]]:
    sites: dict[str, dict[MessageId, _Member]] = {}
    devices: set[str] = set()
    for name, member in members.items():
        if member.certificate.id in devices:
            raise _rejected(RejectReason.DUPLICATE, f"the commit has two updates from {member.certificate.id}")
        devices.add(member.certificate.id)
        sites.setdefault(member.certificate.site, {})[name] = member
    return dict(sorted(sites.items()))


def _check_sites(
    sites: Mapping[str, Mapping[MessageId, _Member]],
    missing: Mapping[str | None, int],
    plan: Plan,
    secure: SecureAggregation,
) -> None:
    for site, members in sites.items():
        owners = {member.certificate.owner for member in members.values()}
        if len(members) < secure.minimum_cohort:
            raise _rejected(RejectReason.BELOW_MINIMUM, f"a sum from site {site} has too few members ({len(members)})")
        if len(owners) < secure.minimum_owners:
            raise _rejected(RejectReason.BELOW_OWNERS, f"a sum from site {site} has too few owners ({len(owners)})")
        if len(members) > plan.quorum.cohort_cap:
            raise _rejected(RejectReason.COHORT_FULL, f"a sum from site {site} has too many members ({len(members)})")
        left_out = missing.get(site, 0)
        if left_out > max(2, (len(members) + left_out) // 20):
            raise _rejected(
                RejectReason.TOO_MANY_EXCLUDED, f"the commit excludes too many updates from site {site} ({left_out})"
            )


def _groups(
    sites: Mapping[str, Mapping[MessageId, _Member]],
    nonces: Mapping[str, bytes],
    proposal: Proposal,
    commit: Commit,
    secure: SecureAggregation,
) -> list[tuple[MessageId, ...]]:
    """Return the members of each sum, in the order of the answer."""
    if not secure.bucket:
        if nonces:
            raise _rejected(RejectReason.BAD_NONCE, "the request contains nonces, but the plan does not use buckets")
        return [tuple(name for members in sites.values() for name in members)]
    if nonces.keys() != sites.keys():
        raise _rejected(
            RejectReason.BAD_NONCE,
            f"the request has nonces for sites {sorted(nonces)}, but its members belong to sites {sorted(sites)}",
        )
    hashes = Counter(each.site for each in proposal.nonces)
    committed = {each.site: each.hash for each in proposal.nonces if hashes[each.site] == 1}
    groups: list[tuple[MessageId, ...]] = []
    for site, members in sites.items():
        check_nonce(nonces[site], committed.get(site, b""))
        groups += assign_buckets(
            {name: member.certificate.owner for name, member in members.items()},
            secure.bucket,
            minimum_owners=secure.minimum_owners,
            gateway_nonce=nonces[site],
            coordinator_nonce=commit.nonce,
        )
    return groups


def _mask_keys(members: Mapping[MessageId, _Member], secret: SealSecret) -> dict[MessageId, bytes]:
    seeds: dict[bytes, str] = {}
    keys: dict[MessageId, bytes] = {}
    bad: set[str] = set()
    reused: set[str] = set()
    for name, member in members.items():
        device = member.certificate.id
        try:
            seed = open_seed(member.header, Recipient.HELPER, secret)
        except RemoteProtocolError:
            bad.add(device)
            continue
        if seed in seeds:
            reused |= {device, seeds[seed]}
        seeds[seed] = device
        keys[name] = mask_key(seed, binding_of(member.header))
    if bad or reused:
        raise BadSeedsError(RejectReason.BAD_BOX if bad else RejectReason.REUSED_SEED, bad or reused)
    return keys
