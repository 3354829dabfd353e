"""Time the cryptography that a coordinator cannot avoid, with the libraries alone and none of FleetFed's code."""

from __future__ import annotations

import os
import time

import numpy as np
from cryptography.hazmat.primitives.ciphers import Cipher, algorithms
from nacl.public import PrivateKey, SealedBox
from nacl.signing import SigningKey

_CERTIFICATE_BYTES = 130
_HEADER_BYTES = 500
_SEALED_BYTES = 65
_REPEATS = 3000


def seconds_per_participant(mask_bytes: int) -> float:
    """Return the CPU time to check two signatures, open one sealed seed, and generate and add one mask."""
    authority, device = SigningKey.generate(), SigningKey.generate()
    certificate = authority.sign(os.urandom(_CERTIFICATE_BYTES))
    header = device.sign(os.urandom(_HEADER_BYTES))
    box = SealedBox(PrivateKey.generate())
    sealed = box.encrypt(os.urandom(_SEALED_BYTES))
    total = np.zeros(mask_bytes // 8, np.uint64)
    zeros, stream = bytes(total.nbytes), bytearray(total.nbytes)
    mask = np.frombuffer(stream, np.uint64)

    began = time.thread_time()
    for _ in range(_REPEATS):
        authority.verify_key.verify(certificate)
        device.verify_key.verify(header)
        seed = box.decrypt(sealed)[:32]
        Cipher(algorithms.ChaCha20(seed, bytes(16)), mode=None).encryptor().update_into(zeros, stream)
        total += mask
    return (time.thread_time() - began) / _REPEATS
