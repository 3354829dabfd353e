"""Find the values that an ordinary file takes for black and for white, in its metadata or its quantization."""

from __future__ import annotations

from dataclasses import replace
from typing import Final

from fleetfed.models.importer.network import Network
from fleetfed.shared.errors import ConfigError
from fleetfed.shared.model.card import Input, Scaling
from fleetfed.shared.model.pixels import UNKNOWN, USUAL, Pixels

_MAX_UNSEEN: Final = 0.1
"""The part of a range that calibration may have missed, because its pictures had no pure black or white."""
_ROUNDING: Final = 1.5 / 255
"""The part of a range by which a quantizer moves its ends, so that 0 falls on a step."""
_KEEPS_VALUES: Final = ("QUANTIZE", "RESHAPE", "TRANSPOSE", "EXPAND_DIMS")


def with_pixel_range(described: Input, declared: Pixels | None, *, is_trained: bool) -> tuple[Input, str]:
    """Return an input with its pixel range, and the range's source or the reason why it is not known.

    Args:
        described: an input that can take pictures, with its ``quantized_range``.
        declared: the range in the file's metadata, or None.
        is_trained: whether the weights are trained. Others can learn with any range.
    """
    if described.scaling is Scaling.RAW:
        return described, "the input takes integers"
    limits = described.quantized_range
    # A converter may calibrate with ImageNet's constants whatever the model takes, so that range proves nothing.
    usual = next((pixels for pixels in USUAL if limits and len(pixels.black) == 1 and _matches(limits, pixels)), None)
    unknown = replace(described, pixels=UNKNOWN) if is_trained else described
    if declared is not None and not declared.fits(described.shape):
        return unknown, "the file's metadata does not fit the input"
    if declared is not None and usual is not None and not _matches(declared.range, usual):
        return unknown, f"the file's metadata specifies {declared}, but its quantization suggests {usual}"
    if declared is not None and declared.is_clipped_by(limits):
        return unknown, f"the file's metadata specifies {declared}, which its quantization cannot hold"
    pixels = declared or usual
    if pixels is None:
        return unknown, "the file does not specify a usual range"
    if limits and len(pixels.black) == 1 and _matches(limits, pixels, unseen=_ROUNDING):
        # Each byte then falls exactly on its own step, as in an application that passes the bytes on.
        pixels = Pixels(black=(round(limits[0], 6),), white=(round(limits[1], 6),))
    source = "the file's metadata specifies that"
    if declared is None and limits:
        source = f"the input is quantized from {limits[0]:.4g} to {limits[1]:.4g}"
    return replace(described, range=pixels.range, pixels=pixels, infers_pixels=True), source


def check_held(limits: tuple[float, ...], pixels: Pixels) -> None:
    """Raise `ConfigError` if an input's quantization clips much of the range that the user has given."""
    if pixels.is_clipped_by(limits):
        raise ConfigError(
            f"its input is quantized from {limits[0]:.4g} to {limits[1]:.4g}, and cannot hold the range {pixels}. Omit "
            "--input-range, or pass the real values instead of the integers that your application stores"
        )


def note_difference(given: Pixels, own: Pixels | None, source: str) -> list[str]:
    """Return a note if the user's range is not the one that `with_pixel_range` has found in the file."""
    if own is None or not own.is_known or _matches(own.range, given):
        return []
    return [
        f"--input-range is {given}, but the file suggests {own}, because {source}. "
        "Omit the option, unless your application really scales pixels differently."
    ]


def quantized_range(network: Network, number: int) -> tuple[float, ...]:
    """Return the range of an 8-bit input, or of the 8-bit copy of a float input; else nothing."""
    copies = [number]
    for node in network.nodes:
        if node.kind in _KEEPS_VALUES and node.inputs[0] in copies:
            copies.append(node.outputs[0])
    for tensor in (network.tensors[each] for each in copies):
        if tensor.grid is not None:
            # A 16-bit range is always symmetric, so 0 to 1 would look like -1 to 1.
            return tensor.limits if tensor.dtype.itemsize == 1 else ()
    return ()


def _matches(limits: tuple[float, ...], pixels: Pixels, *, unseen: float = _MAX_UNSEEN) -> bool:
    """Return whether some limits lie within a pixel range, and leave out at most this part of it."""
    black, white = pixels.range
    gaps = (limits[0] - black) / (white - black), (white - limits[1]) / (white - black)
    return min(gaps) >= -_ROUNDING and sum(map(abs, gaps)) <= unseen
