"""A small model, and the manifest and the plan of any model."""

from __future__ import annotations

import os
from dataclasses import replace
from pathlib import Path
from typing import Any

import numpy as np

from fleetfed.device.storage.records import HeldModel
from fleetfed.shared.clock import unix_ms
from fleetfed.shared.model.card import Input, ModelCard, Output, file_fields
from fleetfed.shared.model.table import TensorSlot
from fleetfed.shared.wire.blobs import Publishable, make_publishable, wrap
from fleetfed.shared.wire.messages import Manifest, Mode, PatchRef, Plan, Quantization, Release, Training
from fleetfed_testing.plans import flat_plan


def small_model(
    seed: int = 1, *, name: str = "small", width: int = 12, sizes: tuple[int, ...] = ()
) -> tuple[bytes, ModelCard]:
    """Return a file that cannot be run but has a weight table: one dense layer, or tensors of these ``sizes``."""
    dense = [("dense/kernel", (width, 5)), ("dense/bias", (5,))]
    shapes: list[Any] = [(f"t{index}", (size,)) for index, size in enumerate(sizes)] or dense
    slots, offset = [], 16
    for slot_name, shape in shapes:
        slots.append(TensorSlot(name=slot_name, shape=shape, dtype="float32", offset=offset))
        offset = slots[-1].end + 8
    file = bytearray(b"\x1c\0\0\0TFL3" + bytes(offset))
    rng = np.random.default_rng(seed)
    for slot in slots:
        file[slot.offset : slot.end] = rng.normal(size=slot.size).astype("<f4").tobytes()
    card = ModelCard(
        name=name,
        builder="test",
        inputs=(Input(shape=(width,)),),
        outputs=(Output(shape=(5,), classes=5),),
        batch=4,
        signatures=(),
        **file_fields(file, tuple(slots)),
    )
    return bytes(file), card


def write_model(directory: Path, seed: int = 1, *, name: str = "small", width: int = 12) -> Path:
    """Write `small_model` and its card; return the model's path."""
    file, card = small_model(seed, name=name, width=width)
    directory.mkdir(parents=True, exist_ok=True)
    path = directory / f"{name}.tflite"
    path.write_bytes(file)
    path.with_suffix(".card").write_bytes(card.encode())
    return path


def manifest_of(
    file: bytes,
    card: ModelCard,
    *,
    version: int,
    sha256: bytes,
    patches: tuple[tuple[PatchRef, Publishable], ...] = (),
    **packing: Any,
) -> tuple[Manifest, tuple[Publishable, ...]]:
    """A manifest and the objects that it names; ``packing`` are arguments of `make_publishable` for the file."""
    card_blob, full = make_publishable(card.encode()), make_publishable(file, **{"level": 1, **packing})
    manifest = Manifest(
        version=version,
        parent=version - 1,
        name=card.name,
        sha256=sha256,
        size=len(file),
        card=card_blob.ref,
        full=full.ref,
        full_version=version,
        full_sha256=sha256,
        patches=tuple(ref for ref, _ in patches),
        releases=(Release(version=version, sha256=sha256, card=card_blob.ref, file=full.ref, decided=0),),
    )
    return manifest, (card_blob, full, *(blob for _, blob in patches))


def plan_for(
    card: ModelCard, manifest: Manifest, *, round_: int = 1, seconds: float = 60.0, clip: float = 0.05, **changes: Any
) -> Plan:
    """A plan for a manifest's model that opens at the time of the wall clock."""
    now = unix_ms()
    settings: dict[str, Any] = {
        "round": round_,
        "model_version": manifest.version,
        "model_sha256": manifest.sha256,
        "dimension": card.parameters,
        "quantization": Quantization(bits=4, lane_bits=16, clips=(clip,) * len(card.tensors), weight_cap=1000),
        "training": Training(learning_rate=0.05),
        "opened": now,
        "deadline": now + round(seconds * 1000),
        "expires": now + round(seconds * 1500),
        "nonce": os.urandom(16),
        "mode": Mode.SECURE if changes.get("secure") else Mode.PLAIN,
    }
    return flat_plan(**{**settings, **changes})


def with_output(card: ModelCard, **changes: Any) -> ModelCard:
    """Return a card whose only output has these fields changed."""
    return replace(card, outputs=(replace(card.output, **changes),))


def decision_for(model: HeldModel) -> Release:
    """The release of a model whose files the device already has."""
    unused = wrap(b"-", raw_size=1).ref
    return Release(version=model.version, sha256=model.sha256, card=unused, file=unused, decided=0)
