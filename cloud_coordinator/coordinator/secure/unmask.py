"""Unmask the sums of a reveal: assign their members, subtract the masks and validate the results.

A correctly masked sum decodes to a count word that equals its number of members, and to lanes within the range of that
many contributions. A wrong one looks like noise. It fails the checksum of a sketch, or else the lanes' guard bits. It
is impossible to tell which member, or whether the gateway, made a sum wrong, so a bad sum is dropped whole and never
divided further.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass
from typing import Final

import msgpack
import numpy as np

from fleetfed.cloud_coordinator.coordinator.gateway_messages import RevealResult, UpdateHeader
from fleetfed.cloud_coordinator.coordinator.secure.seeds import nonce_hashes
from fleetfed.shared.aggregate.accumulator import PartialSum, Ring, check_partial
from fleetfed.shared.aggregate.lanes import Words
from fleetfed.shared.errors import RejectReason, RemoteProtocolError, StorageError
from fleetfed.shared.secure.buckets import assign_buckets, check_nonce
from fleetfed.shared.wire.envelope import MessageId
from fleetfed.shared.wire.masking import SecureAggregation
from fleetfed.shared.wire.messages import Proposal, Reveal

_BUCKET_OVERHEAD: Final = 256
"""Most bytes of a bucket besides its words."""


@dataclass(frozen=True, slots=True, eq=False)
class RevealedSum:
    """One revealed sum, from which masks are being subtracted.

    Attributes:
        members: The members whose updates it must contain.
        words: uint64 of shape (n_words,); changed in place.
    """

    members: tuple[UpdateHeader, ...]
    words: Words


def sums_due(members: Iterable[UpdateHeader], bucket: int) -> int:
    """Return the largest number of sums that a reveal over these members has."""
    if not bucket:
        return 1
    sites: dict[str, int] = {}
    for member in members:
        sites[member.site] = sites.get(member.site, 0) + 1
    return sum(max(count // bucket, 1) for count in sites.values())


def max_reveal_bytes(ring: Ring, sums: int) -> int:
    """Return the largest size in bytes of a message body with this many sums."""
    return sums * (8 * ring.layout.n_words + _BUCKET_OVERHEAD)


def read_sums(
    reveal: Reveal,
    members: Sequence[UpdateHeader],
    *,
    proposal: Proposal,
    plan: SecureAggregation,
    nonce: bytes,
    ring: Ring,
) -> dict[tuple[str, int], RevealedSum]:
    """Assign the committed members to the sums of a reveal.

    Args:
        reveal: The reveal of the gateway whose commit has these members.
        members: The members of the commit.
        proposal: The proposal that the commit answers. It has the hashes of the gateways' nonces.
        plan: The plan's settings for masks.
        nonce: The nonce of the commit.
        ring: The ring of the plan.

    Returns:
        Each sum by site and index, in that order; the one sum of a plan without buckets by ``("", 0)``.

    Raises:
        RemoteProtocolError: `WRONG_SHAPE` or `BAD_NONCE`.
    """
    if not plan.bucket:
        if reveal.buckets:
            raise RemoteProtocolError(
                RejectReason.WRONG_SHAPE, "the reveal contains buckets, but the plan does not use buckets"
            )
        return {("", 0): RevealedSum(tuple(members), read_words(reveal.words, ring))}
    if reveal.words:
        detail = "the reveal has a single sum, but the plan requires buckets"
        raise RemoteProtocolError(RejectReason.WRONG_SHAPE, detail)
    buckets = _expected_buckets(reveal, members, nonce_hashes(proposal.nonces), plan, nonce)
    found: dict[tuple[str, int], RevealedSum] = {}
    for each in reveal.buckets:
        place = each.site, each.index
        expected = buckets.pop(place, None)
        if expected is None or each.count != len(expected):
            detail = f"the reveal has an unexpected bucket {each.index} of {each.site} with {each.count} members"
            raise RemoteProtocolError(RejectReason.WRONG_SHAPE, detail)
        found[place] = RevealedSum(expected, read_words(each.words, ring))
    if buckets:
        raise RemoteProtocolError(RejectReason.WRONG_SHAPE, f"the reveal is missing {len(buckets)} of its buckets")
    return dict(sorted(found.items()))


def _expected_buckets(
    reveal: Reveal, members: Sequence[UpdateHeader], hashes: Mapping[str, bytes], plan: SecureAggregation, nonce: bytes
) -> dict[tuple[str, int], tuple[UpdateHeader, ...]]:
    nonces = nonces_of(reveal)
    by_site: dict[str, dict[MessageId, UpdateHeader]] = {}
    for member in members:
        by_site.setdefault(member.site, {})[member.message_id] = member
    buckets: dict[tuple[str, int], tuple[UpdateHeader, ...]] = {}
    for site, own in by_site.items():
        if site not in nonces:
            raise RemoteProtocolError(RejectReason.WRONG_SHAPE, f"the reveal has no bucket for site {site}")
        check_nonce(nonces[site], hashes.get(site, b""))
        groups = assign_buckets(
            {name: member.owner for name, member in own.items()},
            plan.bucket,
            minimum_owners=plan.minimum_owners,
            gateway_nonce=nonces[site],
            coordinator_nonce=nonce,
        )
        buckets |= {(site, index): tuple(own[name] for name in group) for index, group in enumerate(groups)}
    return buckets


def nonces_of(reveal: Reveal) -> dict[str, bytes]:
    """Return the nonce of each site, ordered by site.

    Raises:
        RemoteProtocolError: `BAD_NONCE`: a site has two.
    """
    found: dict[str, bytes] = {}
    for each in reveal.buckets:
        if found.setdefault(each.site, each.nonce) != each.nonce:
            raise RemoteProtocolError(RejectReason.BAD_NONCE, f"the reveal has two nonces for site {each.site}")
    return dict(sorted(found.items()))


def read_words(data: bytes, ring: Ring) -> Words:
    """Return the masked words of a message body, uint64 of shape (n_words,).

    Raises:
        RemoteProtocolError: `WRONG_SHAPE`: the size does not match the plan.
    """
    if len(data) != 8 * ring.layout.n_words:
        detail = f"the sum has {len(data)} bytes, expected {8 * ring.layout.n_words}"
        raise RemoteProtocolError(RejectReason.WRONG_SHAPE, detail)
    return np.frombuffer(data, dtype="<u8").astype(np.uint64)


def subtract_masks(sums: Collection[RevealedSum], masks: Sequence[bytes], ring: Ring) -> None:
    """Subtract a seed holder's sum of masks from each sum of a reveal, in place.

    Raises:
        RemoteProtocolError: `WRONG_SHAPE`; nothing has changed.
    """
    if len(masks) != len(sums):
        raise RemoteProtocolError(RejectReason.WRONG_SHAPE, f"the answer has {len(masks)} sums, expected {len(sums)}")
    for each, mask in zip(sums, [read_words(words, ring) for words in masks], strict=True):
        each.words[:] -= mask


def judge(
    sums: Mapping[tuple[str, int], RevealedSum], ring: Ring, *, bucket: int
) -> tuple[tuple[PartialSum, ...], RevealResult]:
    """Check the unmasked sums of a reveal. Return the valid ones and the outcome for the others.

    With buckets, only the invalid buckets are dropped.
    """
    parts, lost, bad = [], list[MessageId](), 0
    for each in sums.values():
        partial = PartialSum(ring, each.words, len(each.members))
        try:
            check_partial(partial)
        except RemoteProtocolError as error:
            if not bucket:
                return (), RevealResult(failed=error.reason)
            lost += [member.message_id for member in each.members]
            bad += 1
        else:
            parts.append(partial)
    buckets = len(sums) if bucket else 0
    return tuple(parts), RevealResult(buckets=buckets, buckets_lost=bad, lost=tuple(sorted(lost)))


def encode_parts(parts: Iterable[PartialSum]) -> bytes:
    """Encode unmasked sums for the database, without packing: noise can exceed the range of the lanes."""
    packed = msgpack.packb([[part.count, part.words.astype("<u8", copy=False).tobytes()] for part in parts])
    assert isinstance(packed, bytes)
    return packed


def decode_parts(data: bytes, ring: Ring) -> tuple[PartialSum, ...]:
    """Decode the output of `encode_parts`.

    Raises:
        StorageError: The sums are corrupt, or belong to another ring.
    """
    try:
        return tuple(
            PartialSum(ring, np.frombuffer(words, dtype="<u8", count=ring.layout.n_words).astype(np.uint64), int(count))
            for count, words in msgpack.unpackb(data, max_bin_len=len(data))
        )
    except (ValueError, TypeError, msgpack.UnpackException) as error:
        raise StorageError(f"the stored sums are corrupt: {error}") from error
