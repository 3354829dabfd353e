"""Makes `secure.json`: rounds in secure mode from fixed keys. Run after a change of how updates are masked.

The seals hold fresh ephemeral keys, which the libraries draw themselves, so every run makes other boxes around the same
keys.
"""

from __future__ import annotations

import importlib.util
import json
import sys
from pathlib import Path
from types import ModuleType
from typing import Any

import numpy as np

from fleetfed.shared.aggregate.lanes import LaneLayout
from fleetfed.shared.secure import masking
from fleetfed.shared.secure.box import Recipient, SealSecret
from fleetfed.shared.trust.certificates import Role
from fleetfed.shared.wire.envelope import HeaderFields, MessageKind
from fleetfed.shared.wire.update import EXTENSION_BYTES, SEALED_KEY_BYTES, SECURE_MODE_CODE, UpdateExtension

HERE = Path(__file__).parent


def _load(name: str) -> ModuleType:
    spec = importlib.util.spec_from_file_location(f"vectors_{name}", HERE / f"{name}.py")
    assert spec is not None
    assert spec.loader is not None
    module = importlib.util.module_from_spec(spec)
    sys.modules[spec.name] = module
    spec.loader.exec_module(module)
    return module


make_wire = _load("make_wire")
HEDGE = bytes([0xDD]) * 32
RANDOMNESS = bytes(range(32))
SECRETS = {reader: SealSecret.from_bytes(reader.value * 32) for reader in Recipient}
LAYOUTS = {"16-bit": 16, "21-bit": 21}
DEVICES = 3
DIMENSION, META = 10, 3


def values(device: int) -> Any:
    return np.arange(-100, 150, 25) * (device + 1) - device


def meta(device: int) -> Any:
    return np.array([1, 3 + device, 1000 * device], dtype=np.uint64)


def update(device: int, lane_bits: int) -> bytes:
    """A signed and masked update of fixed keys."""
    layout = LaneLayout(DIMENSION, lane_bits, META)
    words = layout.pack(values(device), meta(device))
    extension = UpdateExtension(
        mode=SECURE_MODE_CODE,
        bits=9,
        lane_bits=lane_bits,
        dimension=DIMENSION,
        meta_words=META,
        plan=make_wire.PLAN,
        model_sha256=b"s" * 32,
    )

    def fill(header: HeaderFields) -> tuple[bytes, bytes]:
        body, boxes = masking.mask(
            words,
            masking.binding(header, extension.fixed()),
            gateway_key=SECRETS[Recipient.GATEWAY].public,
            coordinator_key=SECRETS[Recipient.COORDINATOR].public,
            randomness=lambda size: RANDOMNESS[:size],
            hedge=HEDGE,
        )
        return body, extension.fixed() + b"".join(boxes)

    signer = make_wire.MEMBERS[Role.DEVICE].signer(
        sequence=lambda: 100 + device, randomness=lambda size: bytes([device]) * size
    )
    message = signer.sign_bound(
        MessageKind.UPDATE,
        fill,
        body_size=masking.body_size(layout.n_words),
        extension_size=EXTENSION_BYTES + SEALED_KEY_BYTES * len(Recipient),
        now=make_wire.NOW,
        round=4,
        lifetime=60_000,
    )
    return bytes(message.encode())


def make() -> dict[str, Any]:
    return {
        "authority": make_wire.AUTHORITY.public.hex(),
        "hedge": HEDGE.hex(),
        "randomness": RANDOMNESS.hex(),
        "secrets": {reader.value.decode(): secret.encode().hex() for reader, secret in SECRETS.items()},
        "rounds": {
            name: {
                "lane_bits": lane_bits,
                "updates": [update(device, lane_bits).hex() for device in range(DEVICES)],
                "values": [values(device).tolist() for device in range(DEVICES)],
                "meta": [meta(device).tolist() for device in range(DEVICES)],
            }
            for name, lane_bits in LAYOUTS.items()
        },
    }


if __name__ == "__main__":
    (HERE / "secure.json").write_text(json.dumps(make(), indent=1) + "\n")
