"""What secure mode costs, by the functions that ship, on one core; beside it what hardware and Flower's SecAgg+ need.

Every figure is processor time, the best of several repetitions: on a shared machine the median says more about the
neighbors. *Device* is everything after quantization: pack, mask, encrypt, seal, hash, sign. *Gateway* is one update's
hash, decryption and addition. *Coordinator* is a round: open all seeds and take away all masks; the verification of the
headers, which plain rounds pay too, is printed apart.

Exit status 1: a role takes more than three times as long as its cryptography, or a device needs too much memory.
These limits count the opening of a seal as a whole seal, which also generates a key.

    python -m bench.security.secure_aggregation
    python -m bench.security.secure_aggregation --flower
"""

from __future__ import annotations

import argparse
import json
import secrets
import sys
import time
import tracemalloc
from collections.abc import Callable
from pathlib import Path
from typing import Any

import numpy as np

from bench.support.flower import run_with_flower
from fleetfed.shared.aggregate.lanes import LaneLayout, Values, Words
from fleetfed.shared.clock import unix_ms
from fleetfed.shared.secure import box, masking, prg
from fleetfed.shared.secure.box import Recipient, SealSecret
from fleetfed.shared.trust.certificates import Certificate, Role, issue
from fleetfed.shared.trust.keys import SigningKey
from fleetfed.shared.trust.signer import SignedMessage, Signer
from fleetfed.shared.trust.verifier import Verifier
from fleetfed.shared.wire.envelope import HeaderFields, MessageKind, SignedHeader, digest
from fleetfed.shared.wire.update import EXTENSION_BYTES, SEALED_KEY_BYTES, SECURE_MODE_CODE, UpdateExtension

MAX_RATIO = 3.0
"""Limit of a role's time, as a multiple of the cryptography that it needs."""
MAX_VECTORS = 4.0
META = 9


class Round:
    """Keys and shapes of the round that is measured."""

    def __init__(self, *, dimension: int, lane_bits: int) -> None:
        self.now = unix_ms()
        self.layout = LaneLayout(dimension, lane_bits, META)
        self.gateway = SealSecret.from_bytes(secrets.token_bytes(32))
        self.coordinator = SealSecret.from_bytes(secrets.token_bytes(32))
        self.authority, self._key = SigningKey.generate(), SigningKey.generate()
        certificate = Certificate(
            serial=1,
            role=Role.DEVICE,
            fleet="bench",
            id="d-1",
            site="north",
            not_before=self.now - 1000,
            not_after=self.now + 86_400_000,
            public_key=self._key.public,
        )
        self.signer = Signer(
            self._key,
            certificate,
            issue(certificate, self.authority),
            sequence=lambda: 1,
            randomness=secrets.token_bytes,
        )
        self.verifier = Verifier("bench", self.authority.public)
        self.extension = UpdateExtension(
            mode=SECURE_MODE_CODE,
            bits=8,
            lane_bits=lane_bits,
            dimension=dimension,
            meta_words=META,
            plan=digest(b"plan"),
            model_sha256=bytes(32),
        )

    def update(self, values: Values, meta: Words) -> SignedMessage:
        """All that a device does after quantization."""

        def fill(header: HeaderFields) -> tuple[bytes, bytes]:
            fixed = self.extension.fixed()
            body, boxes = masking.mask(
                self.layout.pack(values, meta),
                masking.binding(header, fixed),
                gateway_key=self.gateway.public,
                coordinator_key=self.coordinator.public,
                randomness=secrets.token_bytes,
                hedge=bytes(32),
            )
            return body, fixed + b"".join(boxes)

        return self.signer.sign_bound(
            MessageKind.UPDATE,
            fill,
            body_size=masking.body_size(self.layout.n_words),
            extension_size=EXTENSION_BYTES + SEALED_KEY_BYTES * len(Recipient),
            now=self.now,
            round=1,
            lifetime=60_000,
        )

    def add(self, total: Words, update: SignedMessage) -> None:
        """All that a gateway does with a verified update."""
        np.add(
            total,
            masking.open_words(update.header, update.body, secret=self.gateway, n_words=self.layout.n_words),
            out=total,
        )

    def unmask(self, total: Words, headers: list[SignedHeader]) -> None:
        """All that the coordinator does with verified headers."""
        keys = [
            masking.mask_key(masking.open_seed(header, self.coordinator), masking.binding_of(header))
            for header in headers
        ]
        prg.add_masks(total, keys, negate=True)


def best(action: Callable[[], object], *, repeat: int, times: int = 1) -> float:
    """Least processor seconds of one call."""
    found = float("inf")
    for _ in range(repeat):
        began = time.process_time_ns()
        for _ in range(times):
            action()
        found = min(found, (time.process_time_ns() - began) / times / 1e9)
    return found


def peak_vectors(action: Callable[[], object], vector: int) -> float:
    """Most memory that an action holds at once beyond what was there before, in vectors."""
    tracemalloc.start()
    try:
        before = tracemalloc.get_traced_memory()[0]
        tracemalloc.reset_peak()
        result = action()
        peak = tracemalloc.get_traced_memory()[1]
        del result
    finally:
        tracemalloc.stop()
    return (peak - before) / vector


def measure(*, devices: int, dimension: int, lane_bits: int, repeat: int) -> dict[str, Any]:
    """The figures of one shape."""
    rnd = Round(dimension=dimension, lane_bits=lane_bits)
    layout, rng = rnd.layout, np.random.default_rng(0)
    values = rng.integers(-127, 128, dimension).astype(np.int8)
    meta = np.arange(META, dtype=np.uint64)
    plain = layout.pack(values, meta)
    update = rnd.update(values, meta)
    total = layout.zeros()
    rnd.add(total, update)
    rnd.unmask(total, [update.header])
    assert (total == plain).all(), "the sum is wrong"
    # One header many times over: what it costs to open does not depend on whose it is.
    headers = [update.header] * devices
    vector = 8 * layout.n_words
    body, key = memoryview(update.body), bytes(32)
    zeros = memoryview(bytes(vector))
    other = np.zeros_like(total)
    limits = {
        "chacha20": lambda: prg.add_mask(total, key),
        "aead": lambda: box.encrypt(zeros, key, digest(b"")),
        "blake2b": lambda: digest(body),
        "copy": lambda: np.copyto(other, total),
    }
    found = {
        "device_ms": 1e3 * best(lambda: rnd.update(values, meta), repeat=repeat, times=3),
        "device_vectors": peak_vectors(lambda: rnd.update(values, meta), vector),
        "pack_ms": 1e3 * best(lambda: layout.pack(values, meta), repeat=repeat, times=3),
        "gateway_ms": 1e3 * best(lambda: rnd.add(total, update), repeat=repeat, times=5),
        "coordinator_s": best(lambda: rnd.unmask(total, headers), repeat=repeat),
        "open_seeds_s": best(
            lambda: [masking.open_seed(header, rnd.coordinator) for header in headers],
            repeat=repeat,
        ),
        "seal_ms": 1e3
        * best(
            lambda: box.seal(key, Recipient.COORDINATOR, digest(b""), rnd.gateway.public),
            repeat=repeat,
            times=100,
        ),
        "verify_headers_s": best(
            lambda: [rnd.verifier.header(header, kind=MessageKind.UPDATE, now=rnd.now) for header in headers],
            repeat=repeat,
        ),
    }
    found |= {f"{name}_ms": 1e3 * best(action, repeat=repeat, times=5) for name, action in limits.items()}
    return found | {"raw_chacha20_ms": 1e3 * raw_chacha20(vector, repeat), "update_bytes": len(update.encode())}


def raw_chacha20(size: int, repeat: int) -> float:
    """Seconds for so much of OpenSSL's keystream alone, in pieces that fit the cache; NaN without `cryptography`."""
    if prg._fast_ciphers() is None:
        return float("nan")
    encryptor = prg._encryptor(bytes(32))
    piece = 1 << 17
    zeros, out = bytes(piece), bytearray(piece)
    return best(lambda: encryptor.update_into(zeros, out), repeat=repeat, times=50) * size / piece


def targets(found: dict[str, Any], devices: int) -> dict[str, float]:
    """Return the limit of each figure that has one, from the times of the primitives in the same run."""
    mask_ms, seal_ms = found["chacha20_ms"], found["seal_ms"]
    body_ms = found["aead_ms"] + found["blake2b_ms"]
    return {
        "coordinator_s": MAX_RATIO * devices * (seal_ms + mask_ms) / 1e3,
        "gateway_ms": MAX_RATIO * (seal_ms + body_ms),
        "device_ms": MAX_RATIO * (2 * seal_ms + mask_ms + body_ms),
        "device_vectors": MAX_VECTORS,
    }


def show(found: dict[str, Any], *, devices: int, dimension: int) -> None:
    print(f"{devices} devices, {dimension:,} coordinates, an update of {found['update_bytes']:,} bytes")

    def line(name: str, key: str, unit: str, scale: float = 1.0, note: str = "") -> None:
        target = targets(found, devices).get(key)
        verdict = "" if target is None else f"   (target {target:.3g}: {'met' if found[key] <= target else 'MISSED'})"
        print(f"  {name:<66}{scale * found[key]:8.3f} {unit}{verdict}{note}")

    line("coordinator: open all seeds, take away all masks", "coordinator_s", "s")
    line("  of it the seeds", "open_seeds_s", "s")
    line("coordinator: verify all headers (plain rounds do this too)", "verify_headers_s", "s")
    line("gateway: hash, decrypt and add one update", "gateway_ms", "ms")
    line("device: pack, mask, encrypt, seal, hash and sign", "device_ms", "ms")
    line("  of it packing (plain updates pack their own way)", "pack_ms", "ms")
    line("  of it one seal", "seal_ms", "ms")
    line("device: memory at the peak beyond the integers", "device_vectors", "vectors")
    print("  limits, for one vector of this size:")
    all_s = found["raw_chacha20_ms"] * devices / 1e3
    line("  ChaCha20 keystream alone (OpenSSL)", "raw_chacha20_ms", "ms", note=f"   x {devices} = {all_s:.3f} s")
    line("  one mask: keystream and addition", "chacha20_ms", "ms")
    line("  ChaCha20-Poly1305", "aead_ms", "ms")
    line("  BLAKE2b-256", "blake2b_ms", "ms")
    line("  copy", "copy_ms", "ms")


def flower(found: dict[str, Any], *, clients: int, devices: int, dimension: int) -> None:
    """Print what Flower's SecAgg+ needs, measured by its own interpreter, and what we need for as many."""
    result = run_with_flower("flower_secagg.py", "--clients", clients, "--parameters", dimension)
    each_ms = found["gateway_ms"] + 1e3 * (found["coordinator_s"] + found["verify_headers_s"]) / devices
    print(
        f"{clients} clients, {dimension:,} coordinates; no network, no training, nobody drops out. "
        f"Flower {result['version']}:\nits SecAggPlusWorkflow and secaggplus_mod in one process, "
        f"{result['shares']} shares per key as in its own example"
    )
    rows = (
        ("one client, all four stages / one device", 1e3 * result["client_s"], found["device_ms"], "ms"),
        ("server / gateway and coordinator", 1e3 * result["server_s"], each_ms * clients, "ms"),
        ("sent by one client / device", result["bytes_up"] / 1e6, found["update_bytes"] / 1e6, "MB"),
        ("stages in which every client must be awake", 4.0, 1.0, ""),
    )
    for name, theirs, ours, unit in rows:
        print(f"  {name:<48} Flower {theirs:10.2f} {unit:<3} FleetFed {ours:8.2f} {unit}")


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--devices", type=int, default=1000)
    parser.add_argument("--dimension", type=int, default=1 << 20)
    parser.add_argument("--lane-bits", type=int, default=16)
    parser.add_argument("--repeat", type=int, default=5)
    parser.add_argument("--without-cryptography", action="store_true", help="libsodium alone, as on a small device")
    parser.add_argument("--flower", action="store_true", help="also measure Flower, which is installed from PyPI")
    parser.add_argument("--json", type=Path, help="also write the results here")
    options = parser.parse_args()
    if options.without_cryptography:
        prg._fast_ciphers = box._fast_cipher_class = lambda: None  # type: ignore[assignment]
    found = measure(
        devices=options.devices,
        dimension=options.dimension,
        lane_bits=options.lane_bits,
        repeat=options.repeat,
    )
    show(found, devices=options.devices, dimension=options.dimension)
    if options.flower:
        flower(found, clients=10, devices=options.devices, dimension=options.dimension)
    if options.json:
        options.json.write_text(json.dumps(found, indent=2) + "\n")
    return int(any(found[key] > target for key, target in targets(found, options.devices).items()))


if __name__ == "__main__":
    sys.exit(main())
