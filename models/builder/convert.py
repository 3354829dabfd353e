"""Run the TFLite converter on the signatures."""

from __future__ import annotations

from collections.abc import Sequence

import numpy as np
import tensorflow as tf
from numpy.typing import NDArray

from fleetfed.models.assembly.flatfile import postprocess
from fleetfed.models.assembly.problems import CannotBuildError, Problem
from fleetfed.models.assembly.sentinels import with_sentinels
from fleetfed.models.builder.base import Base
from fleetfed.models.builder.environment import quiet_converter
from fleetfed.models.builder.programs import Programs
from fleetfed.models.builder.rejected import operations_named_in
from fleetfed.models.builder.signatures import Signatures
from fleetfed.shared.model.table import TensorSlot


def convert(programs: Programs, *, clip: bool, base: Base | None = None) -> tuple[bytes, tuple[TensorSlot, ...]]:
    """Convert a traced model.

    Args:
        programs: the model's traced programs.
        clip: whether the training signatures can clip gradients.
        base: the frozen base that gets its own signature, or None.

    Returns:
        The .tflite with sentinels in place of the weights, and the position of each weight in it.

    Raises:
        CannotBuildError: the converter rejected the model.
        ConfigError: a weight was not found exactly once.
    """

    def write(sentinels: Sequence[NDArray[np.float32]]) -> bytes:
        return postprocess(_run_converter(programs, Signatures(programs, sentinels, clip=clip, base=base)))

    return with_sentinels({piece.name: piece.shape for piece in programs.pieces}, write)


def _run_converter(programs: Programs, signatures: Signatures) -> bytes:
    functions = signatures.functions()
    try:
        with quiet_converter():
            converter = tf.lite.TFLiteConverter.from_concrete_functions(functions, signatures.state)
            converter.target_spec.supported_ops = [tf.lite.OpsSet.TFLITE_BUILTINS]
            converter.experimental_enable_resource_variables = True
            # Nothing reads this metadata, and adding it takes a tenth of the build time.
            converter.exclude_conversion_metadata = True
            return bytes(converter.convert())
    # TensorFlow has no public name for what its converter raises.
    except Exception as error:
        raise CannotBuildError(programs.interface.model.name, _rejections(str(error))) from error


def _rejections(message: str) -> list[Problem]:
    """Return the operations that the converter names, or the beginning of its message."""
    remedy = "replace the layer that uses it"
    if names := operations_named_in(message):
        return [Problem(f"TFLite has no operation {name}", remedy) for name in names]
    return [Problem(f"the TFLite converter rejected the model ({message.strip()[:500]})", remedy)]
