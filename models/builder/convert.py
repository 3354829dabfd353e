"""Convert the signatures and find the weights in the result by the sentinel method.

Every variable is filled with unique random values. After the conversion, each must appear in the file exactly once.
That gives the offset at which the weight is stored. (With real values, all-zero biases of equal length would share one
buffer.) The sentinels come from a fixed seed, so the same model gives the same file.
"""

from __future__ import annotations

import warnings
from collections.abc import Sequence

import numpy as np
import tensorflow as tf
from numpy.typing import NDArray

from fleetfed.models.builder.base import Base
from fleetfed.models.builder.flatfile import rework
from fleetfed.models.builder.layout import Piece
from fleetfed.models.builder.problems import CannotBuildError, Problem
from fleetfed.models.builder.programs import Programs
from fleetfed.models.builder.rejected import named_in
from fleetfed.models.builder.signatures import Signatures
from fleetfed.shared.errors import ConfigError
from fleetfed.shared.model.table import FLOAT32, TensorSlot

_TRIES = 4


def convert(programs: Programs, *, clip: bool, base: Base | None = None) -> tuple[bytes, tuple[TensorSlot, ...]]:
    """Convert a traced model.

    Args:
        programs: the model's traced programs.
        clip: whether the training signatures can clip gradients.
        base: the frozen base that gets its own signature, or None.

    Returns:
        The .tflite with sentinels for weights, and the position of each weight in it.

    Raises:
        CannotBuildError: the converter rejected the model.
        ConfigError: a weight was not found exactly once.
    """
    reason = ""
    for seed in range(_TRIES):
        sentinels = _sentinels(programs.pieces, seed)
        data = rework(_run_converter(programs, Signatures(programs, sentinels, clip=clip, base=base)))
        try:
            return data, locate(data, [piece.name for piece in programs.pieces], sentinels)
        except ConfigError as error:
            # Four random bytes (a bias of one value) may occur twice by chance, so retry with other values.
            reason = str(error)
    raise ConfigError(reason)


def _sentinels(pieces: Sequence[Piece], seed: int) -> list[NDArray[np.float32]]:
    rng = np.random.default_rng([seed, 0x5E471E1])
    return [rng.uniform(0.5, 1.0, size=piece.shape).astype(np.float32) for piece in pieces]


def locate(data: bytes, names: Sequence[str], values: Sequence[NDArray[np.float32]]) -> tuple[TensorSlot, ...]:
    """Find weights in a file by their values.

    Raises:
        ConfigError: a weight is missing or appears more than once.
    """
    slots = []
    for name, value in zip(names, values, strict=True):
        raw = value.tobytes()
        offset = data.find(raw)
        if offset < 0 or data.find(raw, offset + 1) >= 0:
            found = "more than once" if offset >= 0 else "nowhere"
            raise ConfigError(
                f"weight {name} appears {found} in the converted file, so its offset cannot be determined"
            )
        slots.append(TensorSlot(name=name, shape=value.shape, dtype=FLOAT32, offset=offset))
    return tuple(slots)


def _run_converter(programs: Programs, signatures: Signatures) -> bytes:
    functions = signatures.functions()
    try:
        with warnings.catch_warnings():
            warnings.simplefilter("ignore")
            converter = tf.lite.TFLiteConverter.from_concrete_functions(functions, signatures.state)
            converter.target_spec.supported_ops = [tf.lite.OpsSet.TFLITE_BUILTINS]
            converter.experimental_enable_resource_variables = True
            # Nothing reads it, and adding it takes a tenth of the build time.
            converter.exclude_conversion_metadata = True
            return bytes(converter.convert())
    # TensorFlow has no public name for what its converter raises.
    except Exception as error:
        raise CannotBuildError(programs.interface.model.name, _rejections(str(error))) from error


def _rejections(message: str) -> list[Problem]:
    """Return the operations that the converter names, or the beginning of its message."""
    instead = "replace the layer that uses it"
    if names := named_in(message):
        return [Problem(f"TFLite has no operation {name}", instead) for name in names]
    return [Problem(f"the TFLite converter rejected the model ({message.strip()[:500]})", instead)]
