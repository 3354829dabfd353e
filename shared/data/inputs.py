"""Validate examples and convert them to the shape and scale of a model's inputs."""

from __future__ import annotations

import math
from collections.abc import Sequence
from typing import Final, NamedTuple

import numpy as np

from fleetfed.shared.data.text_table import first_names
from fleetfed.shared.errors import DataError, DataProblem
from fleetfed.shared.model.arrays import Array, ExamplesError, check_finite, passes, reshape_examples
from fleetfed.shared.model.card import Input, Scaling
from fleetfed.shared.model.pixels import BYTES, Pixels, ask_for_range
from fleetfed.shared.model.table import INT32

_BYTE_SCALE: Final = 1.0 / 255.0
_SAMPLED: Final = 1 << 18
"""About how many values are compared with the model's range."""
_FAR: Final = 3.0
"""Times the largest value that a model is made for: beyond it a value is a peak, or in another unit."""
_IMPOSSIBLE: Final = 100.0
"""Times that largest value: beyond it a value is a sensor's error code or corrupt, and would dominate the gradient."""
_PEAKS: Final = 0.1
"""Part of the values other than zero that may be peaks. In another unit nearly all of them are so large."""
_BELOW: Final = 0.25
"""Part of the largest value by which a value may fall below a range that begins at 0, as a sensor's noise does."""
_SHIFTED: Final = 1 / 3
"""Part of the values that may lie further below: of standardized or centered data, more do."""
_DARK: Final = 32
"""Bytes of brightness reach further than this, except in the dark."""
_LARGE: Final = 20.0
_SMALL: Final = 1e-3
"""Root mean squares beyond which initial weights and learning rates, made for values around 1, no longer work."""
_WORDS: Final = (-(2**31), 2**31 - 1)


class FittedInput(NamedTuple):
    """The examples of one input.

    Attributes:
        x: in the type that they were stored in, shape (n, ...).
        scale: the factor to apply before they enter a model; 0 for integers, which become int32.
        notes: notes for the user on suspicious data.
        pixels: the rule that replaces ``scale`` for the bytes of pictures; None for other data.
    """

    x: Array
    scale: float
    notes: tuple[str, ...] = ()
    pixels: Pixels | None = None


def fit(
    parts: dict[str, Array], expected: Sequence[Input], *, scale: float, where: str, allow_missing: bool = False
) -> dict[str, FittedInput]:
    """Fit examples to a model's inputs.

    Args:
        parts: one array for each input, by its name; that of a single one does not matter.
        expected: the model's inputs, in whose order the examples are returned; none while there is no model.
        scale: the configured factor, or 0 to choose it automatically.
        where: the source of the examples, for messages.
        allow_missing: whether examples may contain NaN while there is no model.

    Raises:
        DataError: the arrays are not examples, or do not fit the model. The message gives the fix.
    """
    fitted = {}
    if not expected:
        for name, part in parts.items():
            fitted[name] = _fit(part, None, scale, _place(where, name, parts), allow_missing)
        return fitted
    if len(expected) == len(parts) == 1:
        (part,) = parts.values()
        return {expected[0].name: _fit(part, expected[0], scale, where)}
    names = [each.name for each in expected]
    if parts.keys() != set(names):
        message = f"{where}: the model expects the inputs {first_names(names)}"
        raise DataError(DataProblem.UNFIT, f"{message}; provide an .npz file or a dict with one named array per input")
    for each in expected:
        fitted[each.name] = _fit(parts[each.name], each, scale, _place(where, each.name, parts))
    return fitted


def _place(where: str, name: str, parts: dict[str, Array]) -> str:
    return where if len(parts) == 1 else f"{where}: {name}"


def _fit(x: Array, expected: Input | None, scale: float, where: str, allow_missing: bool = False) -> FittedInput:
    if not x.size:
        raise DataError(DataProblem.MISSING, f"{where}: there are no examples to train on")
    if not (allow_missing and x.dtype.kind == "f"):
        check_finite(x, f"{where}: x")
    if x.ndim == 1:
        x = x[:, None]
    if expected is not None:
        x = _shaped(x, expected.shape, where)
        if expected.dtype == INT32:
            return FittedInput(_whole(x, expected, where), 0.0)
        if x.dtype == np.uint8 and not scale and expected.pixel_rule is not None:
            return _fit_pictures(x, expected, expected.pixel_rule, where)
    factor = scale or _default_scale(x, expected)
    if expected is None:
        return FittedInput(x, factor)
    if expected.range and not scale and factor != 1.0:
        _check_bytes(x, where)
    sample = x[:: 1 + x.size // _SAMPLED].astype(np.float32) * np.float32(factor)
    notes: tuple[str, ...] = ()
    if expected.range:
        notes = _compare_range(sample, expected, where)
        _check_possible(x, factor, expected, where)
    return FittedInput(x, factor, notes or note_raw_units(sample, expected))


def _fit_pictures(x: Array, expected: Input, pixels: Pixels, where: str) -> FittedInput:
    if not pixels.is_known:
        problem = f"{where}: the model is trained, but does not specify the range of its pixels"
        raise DataError(DataProblem.UNFIT, f"{problem}. {ask_for_range(expected.shape)}")
    black, white = pixels.range
    # Only a range that begins at 0 can be reached with the factor that the error suggests.
    if expected.range and black == 0 and pixels != BYTES:
        _check_bytes(x, where, white)
    return FittedInput(x, (white - black) / 255, pixels=pixels)


def takes_raw_bytes(limits: Sequence[float], scaling: str) -> bool:
    """Return whether an input with this range and scaling takes bytes unchanged, if it has no `Input.pixel_rule`."""
    # A quantized range from 0 to 1 ends slightly above 1.
    return limits[1] > 1.01 if limits else scaling == Scaling.RAW


def _default_scale(x: Array, expected: Input | None) -> float:
    """Return the factor that maps bytes to the range 0 to 1; 1 for other types, or if the model takes raw values."""
    if x.dtype != np.uint8:
        return 1.0
    if expected is None:
        return _BYTE_SCALE
    return 1.0 if takes_raw_bytes(expected.range, expected.scaling) else _BYTE_SCALE


def _shaped(x: Array, shape: tuple[int, ...], where: str) -> Array:
    """Reshape examples to the model's shape, or explain why that is ambiguous."""
    fitting = reshape_examples(x, shape)
    if fitting is not None:
        return fitting
    found = x.shape[1:]
    size = math.prod(shape)
    if math.prod(found) == size:
        remedy = "the axis order is ambiguous; reorder the axes in the file, or set a processing function"
    elif len(found) == 1 and found[0] > size:
        remedy = "if a column is not a model input (such as a timestamp or a row number), list it in `ignore`"
    elif len(found) == 1:
        remedy = "add the missing values to each example"
    else:
        remedy = "crop or resample the examples in the file, or set a processing function"
    raise DataError(DataProblem.UNFIT, f"{where}: examples have shape {found}, but the model expects {shape}; {remedy}")


def _whole(x: Array, expected: Input, where: str) -> Array:
    """Check token or category ids. They are indices into a table, so each must be in range."""
    low, high = expected.range or _WORDS
    good = passes(x, lambda block: (block >= low) & (block <= high) & (block % 1 == 0))
    if not good.all():
        wrong = int(np.argmin(good))
        found = f"{where}: example {wrong + 1} has values from {x[wrong].min():g} to {x[wrong].max():g}"
        limits = f" from {low:g} to {high:g}" if expected.range else ""
        remedy = "use the same token or category IDs that the model was trained with"
        raise ExamplesError(DataProblem.UNFIT, f"{found}, but the model expects integers{limits}; {remedy}", good)
    return x


def _check_possible(x: Array, factor: float, expected: Input, where: str) -> None:
    """Raise `ExamplesError` for the examples with a value that cannot be a measurement."""
    low, high = expected.range
    limit = _IMPOSSIBLE * max(abs(low), abs(high)) / abs(factor)
    if max(float(x.max()), -float(x.min())) > limit:
        good = passes(x, lambda block: np.abs(block.astype(np.float64)) <= limit)
        wrong = int(np.argmin(good))
        found = (
            f"{where}: example {wrong + 1} has values from {x[wrong].min() * factor:g} to {x[wrong].max() * factor:g}"
        )
        message = f"{found}, but the model expects {low:g} to {high:g}; check the sensor and its unit"
        raise ExamplesError(DataProblem.UNFIT, message, good)


def _check_bytes(x: Array, where: str, white: float = 1.0) -> None:
    """Reject bytes that do not look like brightness from 0 to 255, for which the default factor is right."""
    most = int(x.max())
    if 0 < most <= _DARK:
        message = f"{where}: byte values range from 0 to {most}, but the expected range is 0 to 255"
        remedy = (
            f"set `scale` to a factor that maps the values to the range 0 to {white:g} ({white / most:.6g} if {most} "
            "is the brightest value)"
        )
        raise DataError(DataProblem.UNFIT, f"{message}; {remedy}")


def note_raw_units(sample: Array, expected: Input) -> tuple[str, ...]:
    """Return a note if the values of a column or channel are too large or too small for the model to learn from."""
    if expected.scaling is Scaling.RAW and 0 < np.abs(sample).max() <= 1 and np.any(sample % 1):
        return (
            (
                f"input {expected.name!r} has no values above 1, but the model also rescales it, so training may make "
                "little progress. Provide the raw values, such as pixels from 0 to 255"
            ),
        )
    if expected.scaling is not Scaling.NONE:
        return ()
    sizes = np.sqrt(np.square(sample.reshape(-1, sample.shape[-1]), dtype=np.float64).mean(axis=0))
    largest = int(sizes.argmax())
    if not (sizes[largest] > _LARGE or 0 < sizes[largest] < _SMALL):
        return ()
    if len(expected.columns) == len(sizes):
        which = repr(expected.columns[largest])
    else:
        which = f"input {expected.name!r}"
    return (
        (
            f"{which} looks like raw units (values around {sizes[largest]:.3g}), and the model does not normalize "
            "it, so training may make little progress. Start the model with a Normalization or Rescaling layer, "
            "or scale the values to about 1 in the same way on all devices (data.scale, data.processing). "
            "Build an anomaly detector with `--standardize device` instead"
        ),
    )


def _compare_range(signed: Array, expected: Input, where: str) -> tuple[str, ...]:
    """Compare values with those that the model was built for; return a note where they look odd.

    Raises:
        DataError: they are in another unit.
    """
    low, high = expected.range
    largest = max(abs(low), abs(high))
    values = np.abs(signed)
    unit = f" ({expected.unit})" if expected.unit else ""
    found = f"values reach ±{values.max():.4g}, but the model expects {low:g} to {high:g}{unit}"
    far = int((values > _FAR * largest).sum())
    if far > _PEAKS * np.count_nonzero(values):
        remedy = "set `scale` to the factor that converts your values to that range"
        if (low, high) == (0, 1):
            remedy += f" ({_BYTE_SCALE:.8f} for values from 0 to 255)"
        raise DataError(DataProblem.UNFIT, f"{where}: {found}; {remedy}")
    if low == 0 and np.count_nonzero(signed < -_BELOW * high) > _SHIFTED * signed.size:
        found = f"values range from {signed.min():.4g} to {signed.max():.4g}, but the model expects 0 to {high:g}{unit}"
        remedy = "provide the raw values, without standardizing or centering them"
        raise DataError(DataProblem.UNFIT, f"{where}: {found}; {remedy}")
    if far:
        return (f"{found}; check the {far} values that are far out of range",)
    # This is only a note, because a sensor at rest is not an error.
    if values.max() < largest / 50:
        return (f"{found}; check that the data uses the same unit",)
    return ()
