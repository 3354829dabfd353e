"""The fake fleet: it issues real identities, and signs and masks the messages of every role, without files or brokers.

The harnesses put one real member under test, and let this fleet play the others:

- `coordinator_harness`, with `scripted_gateway`.
- `gateway_harness`.
- `device_site`, with the gateway of `lone_gateway`.
"""

from __future__ import annotations

import hashlib
import itertools
import secrets
from collections import defaultdict
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass, field, replace
from functools import cached_property
from typing import Any, TypeVar

import numpy as np

from fleetfed.shared.aggregate.accumulator import Ring
from fleetfed.shared.aggregate.body import encode_body
from fleetfed.shared.aggregate.lanes import Values, Words, levels
from fleetfed.shared.aggregate.meta import Contribution
from fleetfed.shared.clock import unix_ms
from fleetfed.shared.round_scheme import widths
from fleetfed.shared.secure import masking as masked
from fleetfed.shared.secure.box import Recipient, SealSecret
from fleetfed.shared.secure.prg import add_masks
from fleetfed.shared.trust.certificates import Certificate, Role, issue
from fleetfed.shared.trust.identity import Identity
from fleetfed.shared.trust.keys import SigningKey
from fleetfed.shared.trust.metadata import TrustSet
from fleetfed.shared.trust.policy import Policy
from fleetfed.shared.trust.signer import SignedMessage, Signer
from fleetfed.shared.trust.verifier import Verifier
from fleetfed.shared.wire import codec
from fleetfed.shared.wire.blobs import Publishable
from fleetfed.shared.wire.chunks import Assembler
from fleetfed.shared.wire.envelope import Digest, HeaderFields, MessageKind, SignedHeader, open_body, parse_header
from fleetfed.shared.wire.masking import Cosign, SecureAggregation
from fleetfed.shared.wire.messages import (
    Commit,
    Decline,
    DeclineReason,
    Eligibility,
    Manifest,
    Mode,
    Outcome,
    Plan,
    Proposal,
    Quantization,
    Quorum,
    Receipt,
    Reveal,
    Revocations,
    RoundEnd,
)
from fleetfed.shared.wire.results import Results, RoundResult
from fleetfed.shared.wire.revocations import extension_of
from fleetfed.shared.wire.update import SEALED_KEY_BYTES, SECURE_MODE_CODE, UpdateExtension, model_hash
from fleetfed_testing.plans import changed_plan, flat_plan
from fleetfed_testing.small_models import manifest_of, small_model
from fleetfed_testing.trust_repository import Owners

FLEET = "demo"
YEAR = 366 * 86_400_000
T0 = 1_800_000_000_000
"""Tests that fake the clock begin here. Certificates are valid for ten years before and after it."""

T = TypeVar("T")
Boxes = tuple[bytes, ...]


@dataclass
class SignedFleet:
    """An authority and the members that it certified.

    `dataclasses.replace` gives the same members with other options.

    Attributes:
        name: the fleet's name.
        now: the time in messages; tests move it.
        live: whether messages have the time of the wall clock instead.
        predictable: whether `randomness` counts, so that message ids and nonces are the same in every run.
        sizes: values per tensor of the model.
        bits, lane_bits, cohort: the defaults of every plan.
        owners: member to owner, for certificates that are issued from now on.
        policy: what the owners have signed.
        identities: the members so far, by name.
    """

    name: str = FLEET
    now: int = T0
    live: bool = False
    predictable: bool = False
    sizes: tuple[int, ...] = (6, 4)
    bits: int = 8
    lane_bits: int = 32
    cohort: int = 100
    owners: dict[str, str] = field(default_factory=dict)
    policy: Policy = field(default_factory=Policy)
    authority: SigningKey = field(default_factory=SigningKey.generate)
    identities: dict[str, Identity] = field(default_factory=dict)
    _coordinators: dict[str, SigningKey] = field(
        default_factory=lambda: {name: SigningKey.generate() for name in ("c-main", "coordinator")}
    )
    _signers: dict[str, Signer] = field(default_factory=dict)
    _seals: dict[str, SealSecret] = field(default_factory=dict)
    _serials: Any = field(default_factory=lambda: itertools.count(1))
    _drawn: Any = field(default_factory=lambda: itertools.count(1))

    def time(self) -> int:
        """The time of a message that is signed now."""
        return unix_ms() if self.live else self.now

    def randomness(self, size: int) -> bytes:
        """Bytes that never repeat."""
        return int(next(self._drawn)).to_bytes(size, "big") if self.predictable else secrets.token_bytes(size)

    # --- Members -------------------------------------------------------------------------------------------------

    def identity(self, name: str, role: Role = Role.DEVICE, site: str = "north") -> Identity:
        """The identity of a member; the same for the same name."""
        if name not in self.identities:
            own = role is Role.AUTHORITY
            key = self.authority if own else self._coordinators.get(name) or SigningKey.generate()
            certificate = Certificate(
                # Tests revoke small serial numbers, which must not hit the authority.
                serial=10**6 if own else next(self._serials),
                role=role,
                fleet=self.name,
                id=name,
                site=site,
                owner=self.owners.get(name, ""),
                not_before=T0 - 10 * YEAR,
                not_after=T0 + 10 * YEAR,
                public_key=key.public,
            )
            self.identities[name] = Identity(
                key=key,
                certificate=certificate,
                encoded_certificate=issue(certificate, self.authority),
                authority_key=self.authority.public,
                root=self.trust.root,
                bundle=self.trust.bundle,
            )
        return self.identities[name]

    @cached_property
    def trust(self) -> TrustSet:
        """The trust metadata of every identity. It is current for as long as the certificates are valid."""
        owners = Owners(
            now=T0 - 10 * YEAR,
            days=defaultdict(lambda: 20 * 366),
            coordinators=[key.public for key in self._coordinators.values()],
            authority=self.authority,
            policy=self.policy,
        )
        trust = TrustSet(owners.roots[0])
        trust.load(owners.bundle())
        return trust

    def verifier(self) -> Verifier:
        """The verifier of a member that has loaded the trust metadata."""
        verifier = Verifier(self.name, self.authority.public)
        assert self.trust.trust is not None
        verifier.install(self.trust.trust)
        return verifier

    def signer(self, name: str, role: Role = Role.DEVICE, site: str = "north") -> Signer:
        """Signs as that member."""
        if name not in self._signers:
            identity = self.identity(name, role, site)
            self._signers[name] = identity.signer(sequence=itertools.count(1).__next__, randomness=self.randomness)
        return self._signers[name]

    @cached_property
    def coordinator(self) -> Signer:
        """Signs the coordinator's messages; a test may assign another signer."""
        return self.signer("c-main", Role.COORDINATOR, "_")

    @property
    def ring(self) -> Ring:
        """The arithmetic of `plan`."""
        return Ring.of(self.sizes, bits=self.bits, lane_bits=self.lane_bits, weight_cap=100)

    # --- The model -----------------------------------------------------------------------------------------------

    def model(self, version: int) -> tuple[Manifest, tuple[Publishable, ...]]:
        """A manifest and the objects that it names: the card, and the file in small chunks."""
        file, card = small_model(version, sizes=self.sizes)
        manifest, objects = manifest_of(file, card, version=version, sha256=hashlib.sha256(file).digest(), chunk=32)
        return replace(manifest, created=self.time()), objects

    def manifest(self, version: int) -> bytes:
        """The signed manifest."""
        return self.coordinator.sign(MessageKind.MANIFEST, self.model(version)[0], now=self.time()).encode()

    # --- The coordinator -----------------------------------------------------------------------------------------

    def plan(self, round: int = 1, **changes: Any) -> tuple[Plan, SignedMessage]:
        """A plan that opens now, closes in a minute and expires in two."""
        version = changes.pop("model_version", 1)
        quorum = Quorum(fraction=changes.pop("quorum", 1.0), minimum=1, cohort_cap=changes.pop("cohort", self.cohort))
        plan = flat_plan(
            round=round,
            model_version=version,
            model_sha256=self.model(version)[0].sha256,
            dimension=sum(self.sizes),
            quantization=Quantization(
                bits=self.bits, lane_bits=self.lane_bits, clips=(1.0,) * len(self.sizes), weight_cap=100
            ),
            eligibility=Eligibility(fraction=changes.pop("fraction", 1.0)),
            quorum=quorum,
            mode=Mode.SECURE if changes.get("secure") else Mode.PLAIN,
            tiers=changes.pop("tiers", 1),
            opened=self.time(),
            deadline=self.time() + changes.pop("deadline", 60_000),
            expires=self.time() + changes.pop("expires", 120_000),
            nonce=round.to_bytes(16, "big"),
        )
        plan = changed_plan(plan, **changes)
        return plan, self.coordinator.sign(MessageKind.PLAN, plan, now=self.time(), round=round)

    def end(self, round: int, plan: bytes, **changes: Any) -> bytes:
        """The signed end of a round."""
        body = replace(RoundEnd(round=round, plan=plan, outcome=Outcome.COMMITTED, version=round + 1), **changes)
        return self.coordinator.sign(MessageKind.ROUND_END, body, now=self.time(), round=round).encode()

    def results(self, *rounds: RoundResult) -> bytes:
        """What the coordinator tells of the last rounds."""
        return self.coordinator.sign(MessageKind.RESULTS, Results(rounds=rounds), now=self.time()).encode()

    def commit(
        self,
        plan: bytes,
        proposal: bytes,
        members: Sequence[bytes],
        *,
        gateway: str,
        round: int = 1,
        excluded: dict[str, str] | None = None,
    ) -> SignedMessage:
        """The signed final set."""
        body = Commit(
            plan=plan,
            gateway=gateway,
            proposal=proposal,
            members=b"".join(sorted(members)),
            excluded=excluded or {},
        )
        return self.coordinator.sign(MessageKind.COMMIT, body, now=self.time(), round=round)

    def receipt(self, message: Any, *, signer: Signer | None = None, reason: Any = None, round: int = 0) -> bytes:
        """The receipt for a message with this header, by default of the coordinator."""
        body = Receipt(message_id=message.fields.message_id, header=message.hash, reason=reason)
        return (signer or self.coordinator).sign(MessageKind.RECEIPT, body, now=self.time(), round=round).encode()

    def revocations(self, version: int, serials: tuple[int, ...]) -> bytes:
        """The authority's signed list."""
        body = Revocations(version=version, serials=serials)
        signer = self.signer("authority", Role.AUTHORITY, "_")
        return signer.sign(MessageKind.REVOCATIONS, body, now=self.time(), extension=extension_of(body)).encode()

    # --- Secure aggregation --------------------------------------------------------------------------------------

    def seal(self, member: str = "c-main") -> SealSecret:
        """The keys that open the boxes for the coordinator ``c-main`` or a gateway."""
        if member not in self._seals:
            self._seals[member] = SealSecret.from_bytes(secrets.token_bytes(32))
        return self._seals[member]

    def secure(self, **changes: Any) -> SecureAggregation:
        """How a plan masks updates, for ``plan(secure=...)``."""
        return SecureAggregation(**{"seal_key": self.seal().public, **changes})

    def cosign(self, plan: Plan, hash: Digest, gateway: Signer, *, lifetime: int = 90_000) -> SignedMessage:
        """A gateway's cosignature of a plan, with its `seal`."""
        body = Cosign(plan=hash, seal_key=self.seal(gateway.certificate.id).public)
        return gateway.sign(MessageKind.COSIGN, body, now=self.time(), round=plan.round, lifetime=lifetime)

    def unmask_words(self, headers: Iterable[SignedHeader], words: bytes | Words) -> Words:
        """Remove the masks from a sum of the updates with these headers."""
        total = np.frombuffer(words, dtype="<u8").astype(np.uint64)
        return total - masks_of(headers, self.seal(), total.size)

    def unmask(
        self,
        headers: Iterable[SignedHeader],
        words: bytes | Words,
        *,
        ring: Ring | None = None,
    ) -> tuple[Values, Words]:
        """Return the values and the meta words in a masked sum."""
        return (ring or self.ring).layout.unpack(self.unmask_words(headers, words))

    def open_update(self, header: SignedHeader, body: bytes, ring: Ring) -> tuple[Values, Words]:
        """Unmask one update for the gateway ``g-north``, which only all parties together can do."""
        words = masked.open_words(header, body, secret=self.seal("g-north"), n_words=ring.layout.n_words)
        return self.unmask([header], words, ring=ring)

    # --- Devices -------------------------------------------------------------------------------------------------

    def values(self, number: int) -> Any:
        """One device's integers: one place of its own, so that counting it twice shows as a 2."""
        values = np.zeros(sum(self.sizes), dtype=np.int8)
        values[number % values.size] = 1 + number // values.size % levels(self.bits)
        return values

    def meta(self, *, weight: int = 10) -> Words:
        """One device's meta words."""
        tensors = len(self.sizes)
        return self.ring.meta.encode(
            Contribution(
                weight=weight,
                examples=weight,
                training_loss=0.5,
                clipped=(0,) * tensors,
                log2_rms=(-3.0,) * tensors,
            )
        )

    def body(self, values: Any, *, weight: int = 10, limit: int | None = None) -> bytes:
        """A plain update's body."""
        return encode_body(values, self.meta(weight=weight), limit=limit or levels(self.bits))

    def extension(self, plan: Plan, hash: Digest, /, **changes: Any) -> UpdateExtension:
        """An update's extension, without boxes."""
        extension = UpdateExtension(
            bits=widths(plan)[0],
            lane_bits=widths(plan)[1],
            dimension=plan.train.dimension if plan.trains else 0,
            meta_words=self.ring.meta.words,
            plan=hash,
            model_sha256=model_hash(plan),
        )
        return replace(extension, **changes)

    def update(
        self,
        device: str,
        plan: Plan,
        hash: Digest,
        /,
        *,
        number: int = 0,
        site: str = "north",
        body: bytes | None = None,
        round: int | None = None,
        raw_size: int | None = None,
        compressed: bool = False,
        now: int = 0,
        lifetime: int = 120_000,
        **extension: Any,
    ) -> SignedMessage:
        """A signed plain update."""
        body = self.body(self.values(number)) if body is None else body
        return self.signer(device, Role.DEVICE, site).sign_raw(
            MessageKind.UPDATE,
            body,
            raw_size=len(body) if raw_size is None else raw_size,
            compressed=compressed,
            now=now or self.time(),
            round=plan.round if round is None else round,
            lifetime=lifetime,
            extension=self.extension(plan, hash, **extension).encode(),
        )

    def secure_update(
        self,
        device: str,
        plan: Plan,
        hash: Digest,
        /,
        *,
        gateway_key: bytes,
        number: int = 0,
        words: Words | None = None,
        site: str = "north",
        round: int | None = None,
        now: int = 0,
        lifetime: int = 120_000,
        randomness: Callable[[int], bytes] = secrets.token_bytes,
        hedge: bytes = b"",
        change: Callable[[HeaderFields, bytes, Boxes], tuple[bytes, Boxes]] | None = None,
        boxes: int | None = None,
        **changes: Any,
    ) -> SignedMessage:
        """A signed masked update.

        Args:
            device: the sender, a device of ``site``.
            plan, hash: the plan of a masked round.
            gateway_key: the key in the cosignature of the plan.
            number: which `values` it has.
            words: what to mask instead of those, uint64 of shape (n_words,); not changed.
            round, now, lifetime: fields of the header.
            randomness, hedge: the device's random generator and its own secret.
            change: given header, body and boxes, returns another body and boxes of the same sizes: a device that lies.
            boxes: the number of boxes, if ``change`` returns fewer or more than are due.
            changes: fields of the extension.
        """
        secure = plan.secure
        assert secure is not None
        contribution = self.ring.layout.pack(self.values(number), self.meta()) if words is None else words.copy()
        extension = self.extension(plan, hash, **{"mode": SECURE_MODE_CODE, **changes})

        def fill(header: HeaderFields) -> tuple[bytes, bytes]:
            body, sealed = masked.mask(
                contribution,
                masked.binding(header, extension.fixed()),
                gateway_key=gateway_key,
                coordinator_key=secure.seal_key,
                randomness=randomness,
                hedge=hedge or hashlib.sha256(device.encode()).digest(),
            )
            if change is not None:
                body, sealed = change(header, body, sealed)
            return body, replace(extension, boxes=sealed).encode()

        count = len(Recipient) if boxes is None else boxes
        return self.signer(device, Role.DEVICE, site).sign_bound(
            MessageKind.UPDATE,
            fill,
            body_size=masked.body_size(contribution.size),
            extension_size=len(extension.encode()) + SEALED_KEY_BYTES * count,
            now=now or self.time(),
            round=plan.round if round is None else round,
            lifetime=lifetime,
        )

    def decline(self, device: str, plan: Plan, hash: Digest) -> SignedMessage:
        """A signed decline."""
        body = Decline(plan=hash, reason=DeclineReason.TOO_FEW_EXAMPLES)
        return self.signer(device).sign(MessageKind.DECLINE, body, now=self.time(), round=plan.round)

    # --- Gateways ------------------------------------------------------------------------------------------------

    def proposal(
        self,
        gateway: str,
        plan: Plan,
        hash: Digest,
        updates: list[SignedMessage],
        *,
        site: str,
    ) -> SignedMessage:
        """A gateway's signed proposal."""
        body = Proposal(plan=hash, headers=tuple(update.header.encode() for update in updates))
        return self.signer(gateway, Role.GATEWAY, site).sign(
            MessageKind.PROPOSE, body, now=self.time(), round=plan.round
        )

    def reveal(self, gateway: str, plan: Plan, reveal: Reveal, *, site: str) -> SignedMessage:
        """A gateway's signed reveal."""
        return self.signer(gateway, Role.GATEWAY, site).sign(
            MessageKind.REVEAL, reveal, now=self.time(), round=plan.round
        )


def masks_of(headers: Iterable[SignedHeader], secret: SealSecret, n_words: int) -> Words:
    """Return the sum of the masks for these updates."""
    words = np.zeros(n_words, dtype=np.uint64)
    keys = [masked.mask_key(masked.open_seed(each, secret), masked.binding_of(each)) for each in headers]
    add_masks(words, keys)
    return words


def opened(raw: bytes, cls: type[T]) -> T:
    """Decode the body of a signed message."""
    header = parse_header(raw)
    body = open_body(header.fields, raw[header.size :])
    return codec.decode(cls, body, limit=len(body))


def whole_messages(frames: Iterable[bytes]) -> list[tuple[SignedHeader, bytes]]:
    """Return the complete messages in these chunks: the header, and the whole message."""
    assembler = Assembler(lambda header: None)
    complete = (whole for frame in frames if (whole := assembler.feed(frame)) is not None)
    return [(header, header.encode() + bytes(body)) for header, body in complete]
