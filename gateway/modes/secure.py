"""Secure aggregation at a gateway: add masked updates without reading them, and never reveal too small a cohort.

Without buckets, updates are added to one sum as they arrive, and those that the commit leaves out are subtracted. With
buckets, nobody knows before the commit which updates are added together. So each update is decrypted twice: when it
arrives, to check it, and from the journal when the buckets are drawn.

Only the set of one commit is ever revealed: the difference of two sums over sets that differ in one device would be
that device's update.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Final, cast

from fleetfed.gateway.events import CommitArrived
from fleetfed.gateway.modes.base import ModeRules, Summation, UpdateSource
from fleetfed.shared.aggregate.accumulator import (
    Accumulator,
    PartialSum,
    Ring,
    decode_masked,
    encode_masked,
    masked_size,
)
from fleetfed.shared.aggregate.lanes import Words
from fleetfed.shared.errors import CorruptStateError, RejectReason, RemoteProtocolError
from fleetfed.shared.secure.box import SealSecret, check_suite
from fleetfed.shared.secure.buckets import assign_buckets, commit_nonce
from fleetfed.shared.secure.kdf import KEY_SIZE
from fleetfed.shared.secure.masking import body_size, open_words
from fleetfed.shared.wire import limits
from fleetfed.shared.wire.envelope import HeaderFields, MessageId, SignedHeader, decode_signed, parse_header
from fleetfed.shared.wire.masking import SEALED_BOX, Bucket, NonceHash, SecureAggregation, check_key, may_leave_out
from fleetfed.shared.wire.messages import Plan, Reveal
from fleetfed.shared.wire.update import SECURE, UpdateExtension

_HEADER_ROOM: Final = 4096
"""Bytes of a reveal in addition to its words."""
_BUCKET_ROOM: Final = 256
"""Bytes of a bucket in addition to its words."""
_NONCE_SIZE: Final = 16


@dataclass(frozen=True, slots=True)
class RoundSecrets:
    """Secrets of one gateway for one secure round; they are deleted with the reveal.

    Attributes:
        seal: opens the bodies of the round's updates.
        nonce: its share of the random bucket assignment. The reveal publishes it.
    """

    seal: SealSecret
    nonce: bytes = field(repr=False)

    @classmethod
    def new(cls, randomness: Callable[[int], bytes], suite: int = SEALED_BOX) -> RoundSecrets:
        """Make new secrets for a round with a cipher suite.

        Raises:
            RemoteProtocolError: `UNKNOWN_SUITE`.
        """
        return cls(SealSecret.from_bytes(randomness(KEY_SIZE), suite), randomness(_NONCE_SIZE))

    def encode(self) -> bytes:
        """Encode the secrets for the journal."""
        return self.seal.encode() + self.nonce + bytes([self.seal.suite])

    @classmethod
    def decode(cls, stored: bytes) -> RoundSecrets:
        """Decode what `encode` returned.

        Raises:
            CorruptStateError: it is corrupt.
        """
        if len(stored) != KEY_SIZE + _NONCE_SIZE + 1:
            raise CorruptStateError(f"the journal's round secrets are corrupt: unexpected length ({len(stored)} bytes)")
        try:
            seal = SealSecret.from_bytes(stored[:KEY_SIZE], stored[-1])
        except RemoteProtocolError as error:
            raise CorruptStateError(f"the journal's round secrets are corrupt: {error}") from error
        return cls(seal, stored[KEY_SIZE:-1])


class MaskedRules(ModeRules):
    """Rules of a secure round.

    Raises:
        RemoteProtocolError: `WRONG_SHAPE`: the plan contradicts itself; `UNKNOWN_SUITE`; `BAD_BOX`: its key is of
            another suite.
    """

    def __init__(self, plan: Plan, secure: SecureAggregation, ring: Ring) -> None:
        super().__init__(plan, ring)
        self.secure = secure
        self._body_size = body_size(ring.layout.n_words)
        self._bucket_size = masked_size(ring) + _BUCKET_ROOM
        check_suite(secure.suite)
        check_key(secure.suite, secure.seal_key)
        if 0 < secure.bucket < secure.minimum_cohort:
            detail = f"the bucket size {secure.bucket} is below the minimum cohort of {secure.minimum_cohort}"
            raise RemoteProtocolError(RejectReason.WRONG_SHAPE, detail)
        if self._body_size > limits.MAX_UPDATE:
            raise RemoteProtocolError(
                RejectReason.WRONG_SHAPE, f"the updates would be too large ({self._body_size} bytes each)"
            )

    def new_secrets(self, randomness: Callable[[int], bytes]) -> bytes:
        """Return new keys of the round, and this site's share of the bucket assignment."""
        return RoundSecrets.new(randomness, self.secure.suite).encode()

    def summation(self, secrets: bytes, *, site: str) -> Summation:
        """Return an empty sum, or one with buckets if the plan asks for them."""
        if not secrets:
            raise CorruptStateError("the journal contains a secure round, but its key is missing")
        decoded = RoundSecrets.decode(secrets)
        return BucketSums(self, decoded, site=site) if self.secure.bucket else MaskedSum(self, decoded)

    def check_update(self, header: HeaderFields, extension: UpdateExtension) -> None:
        """Reject an update whose sealed seeds or size differ from what the round requires."""
        super().check_update(header, extension)
        boxes = 3 if self.secure.helper else 2
        if (extension.mode, extension.suite, len(extension.boxes)) != (SECURE, self.secure.suite, boxes):
            detail = f"the update's mode, suite or number of boxes ({len(extension.boxes)}) differs from the plan's"
            raise RemoteProtocolError(RejectReason.WRONG_SHAPE, detail)
        if header.compressed or not header.body_size == header.raw_size == self._body_size:
            detail = f"the body has {header.body_size} bytes, expected {self._body_size} uncompressed"
            raise RemoteProtocolError(RejectReason.WRONG_SHAPE, detail)

    def shortfall(self, owners: Sequence[str]) -> int:
        """Return how many updates are missing for the minimum cohort, or for the minimum of owners."""
        return max(0, self.secure.minimum_cohort - len(owners), self.secure.minimum_owners - len(set(owners)))

    def check_part(self, owners: Sequence[str], *, proposed: int) -> None:
        """Reject a set whose sum would reveal too much about single devices."""
        secure, count, distinct = self.secure, len(owners), len(set(owners))
        if count < secure.minimum_cohort:
            detail = f"the sum has only {count} of {secure.minimum_cohort} required contributors"
            raise RemoteProtocolError(RejectReason.BELOW_MINIMUM, detail)
        # All devices without an owner count as one owner, since nothing shows that there are two.
        if distinct < secure.minimum_owners:
            detail = f"the sum has only {distinct} of {secure.minimum_owners} required owners"
            raise RemoteProtocolError(RejectReason.BELOW_OWNERS, detail)
        cap = self.plan.quorum.cohort_cap
        if count > cap:
            raise RemoteProtocolError(
                RejectReason.COHORT_FULL, f"the number of contributors ({count}) exceeds the limit of {cap}"
            )
        left_out = proposed - count
        if not may_leave_out(left_out, proposed):
            raise RemoteProtocolError(
                RejectReason.TOO_MANY_EXCLUDED, f"too many updates are excluded ({left_out} of {proposed})"
            )
        if secure.bucket and count // secure.bucket * self._bucket_size > limits.MAX_PARTIAL:
            detail = f"{count // secure.bucket} buckets do not fit in one reveal"
            raise RemoteProtocolError(RejectReason.TOO_LARGE, detail)

    def reveal_limit(self, members: int) -> int:
        """Return the maximum size of one masked sum, or of all buckets that ``members`` updates can fill."""
        if not self.secure.bucket:
            return masked_size(self.ring) + _HEADER_ROOM
        return max(members // self.secure.minimum_cohort, 1) * self._bucket_size + _HEADER_ROOM

    def open_reveal(self, header: SignedHeader, body: bytes | memoryview) -> tuple[Reveal, PartialSum | None]:
        """Decode a reveal from below; of masked sums, only sizes and counts can be checked.

        Buckets are forwarded unchanged, so they add nothing to the sum here, and neither does a rejection.
        """
        reveal = decode_signed(Reveal, header.fields, body)
        if reveal.reason is not None:
            if reveal.count or reveal.words or reveal.buckets:
                raise RemoteProtocolError(RejectReason.WRONG_SHAPE, "the reveal contains both a rejection and a sum")
            return reveal, None
        if not self.secure.bucket:
            if reveal.buckets:
                raise RemoteProtocolError(
                    RejectReason.WRONG_SHAPE, "the reveal contains buckets, but the plan does not use them"
                )
            return reveal, decode_masked(reveal.words, self.ring, count=reveal.count)
        size = masked_size(self.ring)
        if reveal.words or any(len(bucket.words) != size for bucket in reveal.buckets):
            raise RemoteProtocolError(RejectReason.WRONG_SHAPE, f"each bucket in the reveal must be {size} bytes")
        if any(bucket.count < self.secure.minimum_cohort for bucket in reveal.buckets):
            detail = f"a bucket has fewer than {self.secure.minimum_cohort} contributors"
            raise RemoteProtocolError(RejectReason.BELOW_MINIMUM, detail)
        count = sum(bucket.count for bucket in reveal.buckets)
        if count != reveal.count:
            detail = f"the buckets have {count} contributors, but the reveal has {reveal.count}"
            raise RemoteProtocolError(RejectReason.OUT_OF_RANGE, detail)
        return reveal, None

    def reveal_work(self, own: int) -> int:
        """Return the number of own updates if they are added again for buckets."""
        return max(own, 1) if self.secure.bucket else 1


class MaskedSum(Summation):
    """One sum of masked words.

    Args:
        rules: the rules of the plan's mode.
        secrets: the gateway's secrets for the round.
    """

    def __init__(self, rules: MaskedRules, secrets: RoundSecrets) -> None:
        super().__init__(rules)
        self._secrets = secrets

    @property
    def seal_key(self) -> bytes:
        """The key of this gateway that devices seal their updates to."""
        return self._secrets.seal.public

    @property
    def noise_secret(self) -> bytes:
        """The seal key of the round; the nonce is unsuitable, since the reveal publishes it."""
        return self._secrets.seal.encode()

    def open(self, header: SignedHeader, body: bytes | memoryview) -> Words:
        """Decrypt the masked words of one update, which are uniformly random to the gateway.

        Raises:
            RemoteProtocolError: `BODY_MISMATCH` or `BAD_BOX`.
        """
        return open_words(header, body, secret=self._secrets.seal, n_words=self.ring.layout.n_words)

    def add(self, opened: Words) -> None:
        """Add words modulo 2**64."""
        self._own.merge(PartialSum(self.ring, opened, 1))

    def subtract(self, opened: Words) -> None:
        """Subtract words modulo 2**64."""
        self._own.unmerge(PartialSum(self.ring, opened, 1))

    def reveal(self, commit: CommitArrived, own: Mapping[MessageId, str], source: UpdateSource) -> Reveal:
        """Return the reveal with one masked sum."""
        partial = self.total(tuple(own), source)
        return Reveal(plan=commit.plan, commit=commit.header, count=partial.count, words=_bytes(partial))


class BucketSums(MaskedSum):
    """One masked sum for each bucket, made once the buckets are drawn.

    Args:
        rules: the rules of the plan's mode.
        secrets: the gateway's secrets for the round.
        site: the site that the gateway serves.
    """

    def __init__(self, rules: MaskedRules, secrets: RoundSecrets, *, site: str) -> None:
        super().__init__(rules, secrets)
        self._secure = rules.secure
        self._site = site

    def nonces(self) -> tuple[NonceHash, ...]:
        """Return the hash that commits this site to its share of the draw before the coordinator reveals its own."""
        return (NonceHash(site=self._site, hash=commit_nonce(self._secrets.nonce)),)

    def add(self, opened: Words) -> None:
        """Do nothing: before the commit, an update is only decrypted to check it."""

    def drop(self, updates: Iterable[tuple[bytes, bytes]]) -> None:
        """Do nothing, since nothing was added."""

    def rebuild(self, updates: Iterable[tuple[bytes, bytes]], reveals: Iterable[bytes]) -> None:
        """Do nothing, since the buckets are summed from the journal."""

    def reveal(self, commit: CommitArrived, own: Mapping[MessageId, str], source: UpdateSource) -> Reveal:
        """Return the reveal with this site's buckets, followed by those from below, unchanged."""
        drawn: Sequence[Sequence[MessageId]] = ()
        if own:
            drawn = assign_buckets(
                own,
                self._secure.bucket,
                minimum_owners=self._secure.minimum_owners,
                gateway_nonce=self._secrets.nonce,
                coordinator_nonce=commit.nonce,
            )
        buckets = [self._bucket(index, members, source) for index, members in enumerate(drawn)]
        for raw in source.reveals():
            buckets += self.open_stored(raw)[0].buckets
        count = sum(bucket.count for bucket in buckets)
        return Reveal(plan=commit.plan, commit=commit.header, count=count, words=b"", buckets=tuple(buckets))

    def _bucket(self, index: int, members: Sequence[MessageId], source: UpdateSource) -> Bucket:
        total = Accumulator(self.ring, capacity=len(members))
        for header, body in source.updates(members):
            total.merge(PartialSum(self.ring, self.open(parse_header(header), body), 1))
        partial = self.release(total.report(), members, source)
        return Bucket(
            site=self._site, nonce=self._secrets.nonce, index=index, count=partial.count, words=_bytes(partial)
        )


def _bytes(partial: PartialSum) -> bytes:
    # This is a view, since msgpack copies it into the message, and one copy of a large sum is enough.
    return cast("bytes", encode_masked(partial))
