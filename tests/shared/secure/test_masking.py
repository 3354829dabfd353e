"""One masked update under attack: every bit of it, and every part of it moved elsewhere."""

from __future__ import annotations

import secrets
from collections import Counter
from collections.abc import Callable
from dataclasses import replace
from functools import partial
from typing import Any

import numpy as np
import pytest
from fleetfed_testing.masked_round import MaskedRound, random_words

from fleetfed.shared.aggregate.lanes import LaneLayout
from fleetfed.shared.errors import RejectReason, RemoteProtocolError
from fleetfed.shared.secure import box, masking, prg
from fleetfed.shared.secure.box import Recipient
from fleetfed.shared.trust.certificates import Role
from fleetfed.shared.trust.signer import SignedMessage
from fleetfed.shared.wire.envelope import FIELDS_BYTES, MessageKind, SignedHeader, digest, parse_header
from fleetfed.shared.wire.update import EXTENSION_BYTES, SEALED_KEY_BYTES, UpdateExtension

LAYOUT = LaneLayout(dimension=10, lane_bits=16, meta_words=3)
RNG = np.random.default_rng(1)


@pytest.fixture(params=["cryptography", "libsodium"])
def library(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> str:
    """Both implementations of the ciphers; the second is that of a device where `cryptography` is not installed."""
    name = str(request.param)
    if name == "libsodium":
        monkeypatch.setattr(prg, "_fast_ciphers", lambda: None)
        monkeypatch.setattr(box, "_fast_cipher_class", lambda: None)
    return name


@pytest.fixture
def rnd() -> MaskedRound:
    return MaskedRound(LAYOUT)


@pytest.fixture
def update(rnd: MaskedRound) -> SignedMessage:
    return rnd.update("d-victim", random_words(LAYOUT, RNG))


def reason_of(action: Callable[[], object]) -> RejectReason:
    with pytest.raises(RemoteProtocolError) as raised:
        action()
    return raised.value.reason


def receive(rnd: MaskedRound, raw: bytes) -> None:
    """All that is checked of an update by those whom it is for."""
    header = parse_header(raw)
    verifier = rnd.fleet.identity("g-north", role=Role.GATEWAY, site="north").verifier()
    verifier.header(header, kind=MessageKind.UPDATE, now=rnd.fleet.now)
    masking.open_words(header, memoryview(raw)[header.size :], secret=rnd.gateway, n_words=LAYOUT.n_words)
    masking.open_seed(header, rnd.coordinator)


def flipped(raw: bytes, bit: int) -> bytes:
    out = bytearray(raw)
    out[bit // 8] ^= 1 << bit % 8
    return bytes(out)


def test_unmasking_recovers_the_original_words(library: str) -> None:
    rnd = MaskedRound(LAYOUT)
    words = random_words(LAYOUT, RNG)
    update = rnd.update("d-1", words)
    receive(rnd, update.encode())
    masked = rnd.opened(update)
    assert (masked != words).all()
    assert (rnd.unmask(masked, [update.header]) == words).all()


def test_openssl_and_libsodium_produce_identical_masked_bodies(monkeypatch: pytest.MonkeyPatch) -> None:
    rnd, words = MaskedRound(LAYOUT), random_words(LAYOUT, RNG)
    bound = masking.binding_of(rnd.update("d-1", words).header)

    def body() -> bytes:
        found, _ = masking.mask(
            words.copy(),
            bound,
            gateway_key=rnd.gateway.public,
            coordinator_key=rnd.coordinator.public,
            randomness=lambda size: b"r" * size,
            hedge=rnd.hedge,
        )
        return found

    fast = body()
    monkeypatch.setattr(prg, "_fast_ciphers", lambda: None)
    monkeypatch.setattr(box, "_fast_cipher_class", lambda: None)
    assert body() == fast


@pytest.mark.long
def test_every_bit_of_the_header_is_signed(rnd: MaskedRound, update: SignedMessage) -> None:
    raw = update.encode()
    end = update.header.size
    reasons = {bit: reason_of(partial(receive, rnd, flipped(raw, bit))) for bit in range(8 * end)}
    allowed = {
        range(4): {RejectReason.MALFORMED},
        range(4, 8): {
            RejectReason.UNKNOWN_VERSION,
            RejectReason.MALFORMED,
            RejectReason.TOO_LARGE,
            RejectReason.BAD_SIGNATURE,
        },
        range(8, 24): {RejectReason.WRONG_FLEET},
        range(24, 40): {RejectReason.BAD_CERTIFICATE},
        range(40, 88): {RejectReason.BAD_SIGNATURE},
        # Sizes: where they do not fit each other, or the bytes that came, the header does not even parse.
        range(88, 100): {
            RejectReason.TOO_LARGE,
            RejectReason.MALFORMED,
            RejectReason.TRUNCATED,
            RejectReason.BAD_CERTIFICATE,
        },
        range(100, FIELDS_BYTES + len(update.header.extension) + 64): {RejectReason.BAD_SIGNATURE},
        range(FIELDS_BYTES + len(update.header.extension) + 64, end): {RejectReason.BAD_CERTIFICATE},
    }
    for place, expected in allowed.items():
        assert {reasons[8 * at + bit] for at in place for bit in range(8)} <= expected, place


@pytest.mark.long
def test_every_bit_of_the_body_is_hashed(rnd: MaskedRound, update: SignedMessage) -> None:
    raw, start = update.encode(), 8 * update.header.size
    found = Counter(reason_of(partial(receive, rnd, flipped(raw, bit))) for bit in range(start, 8 * len(raw)))
    assert found == {RejectReason.BODY_MISMATCH: 8 * len(update.body)}


def signed_again(
    rnd: MaskedRound, header: SignedHeader, body: bytes, *, extension: bytes, device: str
) -> SignedMessage:
    """The header of a device that signs for itself what it took from another: all but its own name is the victim's."""
    signer = rnd.fleet.signer(device)
    fields = replace(
        header.fields,
        sender=signer.certificate.key_id,
        body_hash=digest(body),
        certificate_size=len(signer._encoded_certificate),
    )
    return signer._message(fields, body, extension)


def test_re_signed_body_with_any_flipped_bit_fails_authentication(rnd: MaskedRound, update: SignedMessage) -> None:
    for bit in range(8 * len(update.body)):
        body = flipped(update.body, bit)
        changed = signed_again(rnd, update.header, body, extension=update.header.extension, device="d-victim")
        assert reason_of(partial(rnd.opened, changed)) is RejectReason.BAD_BOX


@pytest.mark.parametrize("reader", list(Recipient))
@pytest.mark.long
def test_re_signed_box_with_any_flipped_bit_fails_authentication(
    rnd: MaskedRound, update: SignedMessage, reader: Recipient
) -> None:
    start = 8 * (EXTENSION_BYTES + SEALED_KEY_BYTES * reader.box_index)
    opened = 0
    for bit in range(start, start + 8 * SEALED_KEY_BYTES):
        changed = signed_again(
            rnd, update.header, update.body, extension=flipped(update.header.extension, bit), device="d-victim"
        )
        # X25519 ignores the highest bit of a public key, but the seal's nonce is made of all of them.
        with pytest.raises(RemoteProtocolError) as raised:
            receive(rnd, changed.encode())
        assert raised.value.reason is RejectReason.BAD_BOX
        opened += 1
    assert opened == 8 * SEALED_KEY_BYTES


def test_update_copied_by_another_device_fails_to_decrypt(rnd: MaskedRound, update: SignedMessage) -> None:
    """S-2: the sum of n copies of a victim's update would be n times its contribution."""
    for device in ("d-sybil-1", "d-sybil-2"):
        copy = signed_again(rnd, update.header, update.body, extension=update.header.extension, device=device)
        assert copy.header.fields.message_id == update.id
        assert reason_of(partial(rnd.opened, copy)) is RejectReason.BAD_BOX
        assert reason_of(partial(masking.open_seed, copy.header, rnd.coordinator)) is RejectReason.BAD_BOX


@pytest.mark.parametrize("field", ["plan", "model_sha256", "dimension"])
def test_box_bound_to_a_different_plan_model_or_dimension_is_rejected(
    rnd: MaskedRound, update: SignedMessage, field: str
) -> None:
    """Another plan, model or shape than the one that the device masked for."""
    extension = UpdateExtension.decode(update.header)
    other: dict[str, Any] = {"plan": b"o" * 32, "model_sha256": b"o" * 32, "dimension": 11}
    moved = replace(extension, **{field: other[field]}).encode()
    changed = signed_again(rnd, update.header, update.body, extension=moved, device="d-victim")
    assert reason_of(lambda: rnd.opened(changed)) is RejectReason.BAD_BOX
    assert reason_of(lambda: masking.open_seed(changed.header, rnd.coordinator)) is RejectReason.BAD_BOX


def test_swapped_seed_boxes_are_rejected(rnd: MaskedRound, update: SignedMessage) -> None:
    """A gateway's box that carries a seed is not what it is read as."""
    gateway, coordinator = UpdateExtension.decode(update.header).boxes
    extension = replace(UpdateExtension.decode(update.header), boxes=(coordinator, gateway)).encode()
    changed = signed_again(rnd, update.header, update.body, extension=extension, device="d-victim")
    # Even one who holds both secrets: each box says for whom it is.
    for secret in (rnd.gateway, rnd.coordinator):
        assert reason_of(partial(masking.open_seed, changed.header, secret)) is RejectReason.BAD_BOX


def test_masked_body_of_wrong_length_is_rejected(rnd: MaskedRound, update: SignedMessage) -> None:
    def opened() -> object:
        return masking.open_words(update.header, update.body, secret=rnd.gateway, n_words=LAYOUT.n_words + 1)

    assert reason_of(opened) is RejectReason.WRONG_SHAPE


def test_a_changed_body_fails_its_hash_and_its_tag(library: str, rnd: MaskedRound, update: SignedMessage) -> None:
    body = flipped(update.body, 0)
    assert reason_of(partial(rnd.opened, replace(update, body=body))) is RejectReason.BODY_MISMATCH
    changed = signed_again(rnd, update.header, body, extension=update.header.extension, device="d-victim")
    assert reason_of(partial(rnd.opened, changed)) is RejectReason.BAD_BOX


def test_an_update_without_the_coordinators_box_is_malformed(rnd: MaskedRound, update: SignedMessage) -> None:
    extension = UpdateExtension.decode(update.header)
    header = replace(update.header, extension=replace(extension, boxes=extension.boxes[:1]).encode())
    assert reason_of(lambda: masking.open_seed(header, rnd.coordinator)) is RejectReason.MALFORMED


def test_masked_update_length_is_independent_of_its_values(rnd: MaskedRound) -> None:
    zeros, full = LAYOUT.zeros(), np.full(LAYOUT.n_words, (1 << 64) - 1, dtype=np.uint64)
    updates = [rnd.update("d-1", words) for words in (zeros, full, random_words(LAYOUT, RNG))]
    assert len({len(update.encode()) for update in updates}) == 1


def test_masked_words_are_uniformly_distributed_for_extreme_inputs() -> None:
    """Kolmogorov-Smirnov on the words of two extreme inputs: both are uniform."""
    layout = LaneLayout(dimension=80_000, lane_bits=16)
    rnd = MaskedRound(layout)
    zeros, full = layout.zeros(), np.full(layout.n_words, (1 << 64) - 1, dtype=np.uint64)
    seeded = np.random.default_rng(5)
    for words in (zeros, full):
        seen = np.sort(rnd.opened(rnd.update("d-1", words, randomness=seeded.bytes)).astype(np.float64) / 2.0**64)
        steps = np.arange(seen.size) / seen.size
        # The keys are new in every run; uniform words exceed this once in a billion runs.
        assert float(np.abs(seen - steps).max()) < 3.3 / np.sqrt(seen.size)


def test_constant_rng_still_yields_a_distinct_seed_per_update() -> None:
    """A cloned card whose randomness repeats: headers differ, so do seeds, and the masks do not cancel."""
    rnd, words = MaskedRound(LAYOUT), random_words(LAYOUT, RNG)
    updates = [rnd.update("d-1", words, randomness=lambda size: bytes(size)) for _ in range(2)]
    seeds = {masking.open_seed(each.header, rnd.coordinator) for each in updates}
    assert len(seeds) == 2
    masked = [rnd.opened(each) for each in updates]
    assert (masked[0] != masked[1]).all()


def test_seed_depends_on_the_hedge_secret_when_randomness_is_known(rnd: MaskedRound) -> None:
    words, frozen = random_words(LAYOUT, RNG), lambda size: bytes(size)
    update = rnd.update("d-1", words, randomness=frozen)
    rnd.hedge = secrets.token_bytes(32)
    bound, secret = masking.binding_of(update.header), rnd.coordinator
    _, boxes = masking.mask(
        words.copy(),
        bound,
        gateway_key=rnd.gateway.public,
        coordinator_key=secret.public,
        randomness=frozen,
        hedge=rnd.hedge,
    )
    assert secret.open(boxes[1], Recipient.COORDINATOR, bound) != masking.open_seed(update.header, secret)
