"""Steps of secure aggregation: devices mask their words, gateways decrypt them, and the coordinator removes the masks.

Who holds what::

    device        words + mask(seed), encrypted with the body key
    gateway       body key -> masked words; adds them
    coordinator   seed of every member -> sum of masks

Every key is bound to the update's header (`binding`), and every mask is ChaCha20 under a key derived from seed and
binding. So a box or a body that was moved to another header cannot be decrypted.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Final

import numpy as np

from fleetfed.shared.aggregate.lanes import Words
from fleetfed.shared.errors import RejectReason, RemoteProtocolError
from fleetfed.shared.secure import prg
from fleetfed.shared.secure.box import TAG_BYTES, Recipient, SealSecret, decrypt, encrypt, seal
from fleetfed.shared.secure.kdf import KEY_BYTES, Label, derive
from fleetfed.shared.wire.envelope import Digest, HeaderFields, SignedHeader, check_body, digest
from fleetfed.shared.wire.update import EXTENSION_BYTES, UpdateExtension

_ZERO_HASH: Final = Digest(bytes(32))


def body_size(n_words: int) -> int:
    """Return the bytes of an encrypted body of this many words: the same for every update of a round."""
    return 8 * n_words + TAG_BYTES


def binding(fields: HeaderFields, fixed: bytes) -> Digest:
    """Return the binding of an update's keys and masks: its header without the body's hash, and its fixed extension."""
    # The body's hash is the last field. Zero it in the encoded bytes, because copying the dataclass would take longer
    # than the digest.
    without_hash = fields.encode()[: -len(_ZERO_HASH)] + _ZERO_HASH
    return digest(b"ff-binding" + without_hash + fixed)


def binding_of(header: SignedHeader) -> Digest:
    """Return the binding of a received update."""
    return binding(header.fields, header.extension[:EXTENSION_BYTES])


def mask(
    words: Words,
    header_binding: Digest,
    *,
    gateway_key: bytes,
    coordinator_key: bytes,
    randomness: Callable[[int], bytes],
    hedge: bytes,
) -> tuple[bytes, tuple[bytes, ...]]:
    """Mask and encrypt one contribution.

    Args:
        words: the packed contribution, uint64 of shape (n_words,); masked in place.
        header_binding: `binding` of the header that the update will have.
        gateway_key: the leaf gateway's key of the round, from its cosignature.
        coordinator_key: the coordinator's key of the round, from the plan.
        randomness: returns the given number of unpredictable bytes.
        hedge: the device's own secret, 32 bytes, mixed into every key.

    Returns:
        The body, and the boxes in the order of the extension.

    Raises:
        RemoteProtocolError: `BAD_BOX`: one of the public keys is unusable.
    """
    seed = derive(randomness(KEY_BYTES) + hedge, Label.SEED, header_binding)
    prg.add_mask(words, mask_key(seed, header_binding))
    key = derive(randomness(KEY_BYTES) + hedge, Label.BODY_KEY, header_binding)
    body = encrypt(words.astype("<u8", copy=False).data.cast("B"), key, header_binding)
    return body, (
        seal(key, Recipient.GATEWAY, header_binding, gateway_key),
        seal(seed, Recipient.COORDINATOR, header_binding, coordinator_key),
    )


def open_words(header: SignedHeader, body: bytes | memoryview, *, secret: SealSecret, n_words: int) -> Words:
    """Return the masked words of one update, read-only. They are uniformly distributed whatever the data.

    Args:
        header: the verified and admitted header.
        body: the encrypted body.
        secret: the gateway's key of the round.
        n_words: the number of words in the plan's layout.

    Raises:
        RemoteProtocolError: `BODY_MISMATCH`, `WRONG_SHAPE` or `BAD_BOX`.
    """
    check_body(header.fields, body)
    if len(body) != body_size(n_words):
        raise RemoteProtocolError(
            RejectReason.WRONG_SHAPE, f"the body is {len(body)} bytes, but should be {body_size(n_words)}"
        )
    header_binding = binding_of(header)
    key = secret.open(_box(header, Recipient.GATEWAY), Recipient.GATEWAY, header_binding)
    return np.frombuffer(decrypt(body, key, header_binding), dtype="<u8").astype(np.uint64, copy=False)


def open_seed(header: SignedHeader, secret: SealSecret) -> bytes:
    """Return the seed of an update's mask, 32 bytes.

    Raises:
        RemoteProtocolError: `BAD_BOX`, or `MALFORMED` for an update that has no such box.
    """
    return secret.open(_box(header, Recipient.COORDINATOR), Recipient.COORDINATOR, binding_of(header))


def mask_key(seed: bytes, header_binding: Digest) -> bytes:
    """Return the key of the mask's stream."""
    return derive(seed, Label.MASK, header_binding)


def _box(header: SignedHeader, reader: Recipient) -> bytes:
    boxes = UpdateExtension.decode(header).boxes
    if reader.box_index >= len(boxes):
        raise RemoteProtocolError(RejectReason.MALFORMED, f"the update has no sealed box for the {reader.name.lower()}")
    return boxes[reader.box_index]
