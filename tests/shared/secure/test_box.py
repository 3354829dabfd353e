"""Keys sealed to one reader and bound to one message."""

from __future__ import annotations

import pickle
import sys
from collections.abc import Callable
from functools import partial

import numpy as np
import pytest
from fleetfed_testing.fresh_module import fresh_copy
from fleetfed_testing.masked_round import MaskedRound, new_secret, random_words

from fleetfed.shared.aggregate.lanes import LaneLayout
from fleetfed.shared.errors import RejectReason, RemoteProtocolError
from fleetfed.shared.secure import box, masking
from fleetfed.shared.secure.box import Recipient, SealSecret, seal
from fleetfed.shared.trust.signer import SignedMessage
from fleetfed.shared.wire.envelope import Digest
from fleetfed.shared.wire.update import SEALED_KEY_BYTES

LAYOUT = LaneLayout(dimension=10, lane_bits=16, meta_words=3)
RNG = np.random.default_rng(1)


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


def test_sealed_box_rejects_wrong_recipient_wrong_key_and_invalid_bytes(
    rnd: MaskedRound, update: SignedMessage
) -> None:
    bound, secret = masking.binding_of(update.header), new_secret()
    sealed = seal(b"k" * 32, Recipient.GATEWAY, bound, secret.public)
    assert secret.open(sealed, Recipient.GATEWAY, bound) == b"k" * 32
    assert reason_of(lambda: secret.open(sealed, Recipient.COORDINATOR, bound)) is RejectReason.BAD_BOX
    assert reason_of(lambda: new_secret().open(sealed, Recipient.GATEWAY, bound)) is RejectReason.BAD_BOX
    for junk in (b"", sealed[:40], bytes(SEALED_KEY_BYTES), sealed + b"x"):
        assert reason_of(partial(secret.open, junk, Recipient.GATEWAY, bound)) is RejectReason.BAD_BOX


def test_sealing_to_a_small_order_point_is_rejected(rnd: MaskedRound, update: SignedMessage) -> None:
    """Everybody would know the key that is shared with it."""
    for point in (bytes(32), b"\1" + bytes(31)):
        sealed = lambda point=point: seal(b"k" * 32, Recipient.GATEWAY, masking.binding_of(update.header), point)  # noqa: E731
        assert reason_of(sealed) is RejectReason.BAD_BOX


def test_seal_secret_repr_shows_only_the_public_key() -> None:
    secret = SealSecret.from_bytes(b"s" * 32)
    assert repr(secret) == f"SealSecret({secret.public[:8].hex()})"
    assert SealSecret.from_bytes(secret.encode()).public == secret.public


def test_seal_secret_round_trips_through_pickle() -> None:
    secret = new_secret()
    assert pickle.loads(pickle.dumps(secret)).public == secret.public


def test_broken_cryptography_falls_back_to_libsodium_with_a_warning(
    monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    arguments = memoryview(b"secret"), bytes(32), Digest(bytes(32))
    expected = box.encrypt(*arguments)
    monkeypatch.setitem(sys.modules, "cryptography.hazmat.primitives.ciphers.aead", None)
    assert fresh_copy(box).encrypt(*arguments) == expected
    (warning,) = caplog.messages
    assert warning.startswith("cryptography is installed but does not load (import of cryptography.hazmat")
    assert warning.endswith("uses libsodium, which is slower")
