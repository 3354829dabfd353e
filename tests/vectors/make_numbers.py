"""Makes `numbers.json`: updates, sums and patches from fixed inputs. Run after a change of a number format."""

from __future__ import annotations

import hashlib
import json
from pathlib import Path
from typing import Any

import numpy as np

from fleetfed.shared.aggregate.accumulator import Accumulator, Ring, encode_words
from fleetfed.shared.aggregate.body import encode_body
from fleetfed.shared.aggregate.lanes import choose_lane_bits, levels
from fleetfed.shared.aggregate.meta import Contribution
from fleetfed.shared.aggregate.sketch import CountSketch
from fleetfed.shared.model.table import TensorSlot, WeightTable, write_weights
from fleetfed.shared.patch.delta import make_patch
from fleetfed.shared.patch.file_patch import make_file_patch

SIZES = (7, 4)


def contribution(device: int) -> Contribution:
    return Contribution(
        weight=device + 1,
        examples=100 * (device + 1),
        training_loss=0.5 + device,
        holdout_examples=10,
        holdout_score=device / 10,
        holdout_loss=0.25,
        clipped=(device, 0),
        log2_rms=(-7.5, -3.0 - device),
    )


def sums() -> list[dict[str, Any]]:
    out = []
    for bits in (2, 3, 4, 8, 16):
        ring = Ring.of(SIZES, bits=bits, lane_bits=choose_lane_bits(bits, 3), weight_cap=8)
        total = Accumulator(ring, capacity=3)
        updates = []
        for device in range(3):
            rng = np.random.default_rng(device)
            values = rng.integers(-levels(bits), levels(bits) + 1, sum(SIZES)).astype(np.int16)
            meta = ring.meta.encode(contribution(device))
            total.accumulate(values, meta)
            body = encode_body(values, meta, limit=levels(bits))
            updates.append({"values": values.tolist(), "meta": meta.tolist(), "body": body.hex()})
        partial = total.report()
        out.append(
            {
                "bits": bits,
                "lane_bits": ring.layout.lane_bits,
                "updates": updates,
                "words": partial.words.astype("<u8").tobytes().hex(),
                "sum": partial.values().tolist(),
                "reveal": encode_words(partial).hex(),
            }
        )
    return out


def patches() -> list[dict[str, Any]]:
    slots = tuple(
        TensorSlot(name=name, shape=(size,), dtype="float32", offset=offset)
        for name, size, offset in (("a", 5, 40), ("b", 3, 12), ("still", 2, 64))
    )
    table = WeightTable(tensors=slots)
    rng = np.random.default_rng(9)
    base = bytearray(rng.integers(0, 256, 76, dtype=np.uint8).tobytes())
    write_weights(base, table, rng.standard_normal(10).astype(np.float32))
    step = np.append(rng.standard_normal(8) * 0.1, [0.0, 0.0])
    seed = hashlib.sha256(base).digest()
    sketches = [CountSketch(seed=seed, tensor=i, size=slot.size, slots=2) for i, slot in enumerate(slots)]
    lifted = np.append(sketches[0].lift(step[:2]), step[5:])
    cases = [(step, bits) for bits in (0, 4, 8, 16)]
    return [
        {
            "bits": bits,
            "tensors": [[slot.offset, slot.size] for slot in slots],
            "base": bytes(base).hex(),
            "patch": (made := make_patch(bytes(base), change, table, bits=bits, sketches=sketches)).patch.hex(),
            "target": made.file.hex(),
        }
        for change, bits in (*cases, (lifted, 0))
    ]


def file_patch() -> dict[str, str]:
    rng = np.random.default_rng(10)
    weights = rng.standard_normal(20).astype("<f4")
    base, target = (b"head" + each.tobytes() + b"end" for each in (weights, (weights * 1.01 - 0.01).astype("<f4")))
    return {"base": base.hex(), "patch": make_file_patch(base, target).hex(), "target": target.hex()}


def build() -> dict[str, Any]:
    return {"tensors": list(SIZES), "sums": sums(), "patches": patches(), "file_patch": file_patch()}


if __name__ == "__main__":
    path = Path(__file__).with_name("numbers.json")
    path.write_text(json.dumps(build(), indent=1) + "\n")
