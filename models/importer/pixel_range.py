"""Find the input values that represent black and white, from an ordinary file's metadata or quantization."""

from __future__ import annotations

from dataclasses import replace
from typing import Final

from fleetfed.models.importer.network import Network
from fleetfed.shared.errors import ConfigError
from fleetfed.shared.model.card import Input, Scaling
from fleetfed.shared.model.pixels import COMMON_PIXEL_RANGES, UNKNOWN_PIXEL_RANGE, Pixels

_MAX_UNCOVERED_PIXEL_RANGE_FRACTION: Final = 0.1
"""The fraction of a range that calibration may have missed, because its pictures had no pure black or white."""
_ZERO_POINT_SHIFT_FRACTION_OF_RANGE: Final = 1.5 / 255
"""The fraction of a range by which a quantizer may shift the limits, so that 0 is exactly representable."""
_VALUE_PRESERVING_OPERATORS: Final = ("QUANTIZE", "RESHAPE", "TRANSPOSE", "EXPAND_DIMS")


def with_pixel_range(model_input: Input, declared: Pixels | None, *, is_trained: bool) -> tuple[Input, str]:
    """Return an input with its pixel range, and the range's source or the reason why it is not known.

    Args:
        model_input: an input that can take pictures, with its ``quantized_range``.
        declared: the range in the file's metadata, or None.
        is_trained: whether the weights are trained. Untrained weights can learn with any range.
    """
    if model_input.scaling is Scaling.RAW:
        return model_input, "the input takes integers"
    limits = model_input.quantized_range
    # Skip per-channel ranges such as ImageNet's: a converter may calibrate with them whatever the model expects.
    usual = next(
        (pixels for pixels in COMMON_PIXEL_RANGES if limits and len(pixels.black) == 1 and _matches(limits, pixels)),
        None,
    )
    unknown = replace(model_input, pixels=UNKNOWN_PIXEL_RANGE) if is_trained else model_input
    if declared is not None and not declared.fits(model_input.shape):
        return unknown, "the file's metadata does not fit the input"
    if declared is not None and usual is not None and not _matches(declared.range, usual):
        return unknown, f"the file's metadata specifies {declared}, but its quantization suggests {usual}"
    if declared is not None and declared.is_clipped_by(limits):
        return unknown, f"the file's metadata specifies {declared}, which its quantization cannot hold"
    pixels = declared or usual
    if pixels is None:
        return unknown, "the file does not specify a usual range"
    if limits and len(pixels.black) == 1 and _matches(limits, pixels, max_gap=_ZERO_POINT_SHIFT_FRACTION_OF_RANGE):
        # Use the exact limits, so that each byte maps to one quantization step, as if it were passed in unchanged.
        pixels = Pixels(black=(round(limits[0], 6),), white=(round(limits[1], 6),))
    source = "the file's metadata specifies that"
    if declared is None and limits:
        source = f"the input is quantized from {limits[0]:.4g} to {limits[1]:.4g}"
    return replace(model_input, range=pixels.range, pixels=pixels, infers_pixels=True), source


def check_range_representable(limits: tuple[float, ...], pixels: Pixels) -> None:
    """Raise `ConfigError` if an input's quantization clips much of the range that the user has given."""
    if pixels.is_clipped_by(limits):
        raise ConfigError(
            f"its input is quantized from {limits[0]:.4g} to {limits[1]:.4g}, and cannot hold the range {pixels}. Omit "
            "--input-range, or pass the real values instead of the integers that your application stores"
        )


def note_difference(user_range: Pixels, file_range: Pixels | None, source: str) -> list[str]:
    """Return a note if the user's range is not the one that `with_pixel_range` has found in the file."""
    if file_range is None or not file_range.is_known or _matches(file_range.range, user_range):
        return []
    return [
        f"--input-range is {user_range}, but the file suggests {file_range}, because {source}. "
        "Omit the option, unless your application really scales pixels differently."
    ]


def quantized_range(network: Network, number: int) -> tuple[float, ...]:
    """Return the range of an 8-bit input, or of the 8-bit copy of a float input. Otherwise return ()."""
    copies = [number]
    for node in network.nodes:
        if node.kind in _VALUE_PRESERVING_OPERATORS and node.inputs[0] in copies:
            copies.append(node.outputs[0])
    for tensor in (network.tensors[copy_number] for copy_number in copies):
        if tensor.grid is not None:
            # A 16-bit range is always symmetric, so 0 to 1 would look like -1 to 1.
            return tensor.limits if tensor.dtype.itemsize == 1 else ()
    return ()


def _matches(
    limits: tuple[float, ...], pixels: Pixels, *, max_gap: float = _MAX_UNCOVERED_PIXEL_RANGE_FRACTION
) -> bool:
    """Return whether ``limits`` lie within a pixel range, and miss at most the fraction ``max_gap`` of it."""
    black, white = pixels.range
    gaps = (limits[0] - black) / (white - black), (white - limits[1]) / (white - black)
    return min(gaps) >= -_ZERO_POINT_SHIFT_FRACTION_OF_RANGE and sum(map(abs, gaps)) <= max_gap
