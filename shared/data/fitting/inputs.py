"""Validate examples and convert them to the shape and scale of a model's inputs."""

from __future__ import annotations

import math
from collections.abc import Sequence
from typing import Final, NamedTuple

import numpy as np

from fleetfed.shared.data.names import first_names
from fleetfed.shared.errors import DataError, DataProblem
from fleetfed.shared.model.arrays import Array, ExamplesError, check_finite, examples_passing, reshape_examples
from fleetfed.shared.model.card import Input, Scaling
from fleetfed.shared.model.pixels import BYTE_PIXEL_RANGE, Pixels, ask_for_range
from fleetfed.shared.model.table import INT32

_BYTE_SCALE: Final = 1.0 / 255.0
_MAX_SAMPLED_VALUES: Final = 1 << 18
"""About this many values are compared with the model's range."""
_OUTLIER_TO_EXPECTED_MAX_RATIO: Final = 3.0
"""A value beyond this multiple of the model's largest expected value is a peak, or is in another unit."""
_ERROR_CODE_TO_EXPECTED_MAX_RATIO: Final = 100.0
"""A value beyond this multiple of the largest expected value is an error code or corrupt. It would dominate
training."""
_MAX_OUTLIER_VALUES_FRACTION: Final = 0.1
"""At most this fraction of the nonzero values may be peaks. In another unit, nearly all of them would be that large."""
_NEGATIVE_NOISE_TO_RANGE_RATIO: Final = 0.25
"""If a range begins at 0, sensor noise may fall below it by this fraction of the range's maximum."""
_MAX_NEGATIVE_VALUES_FRACTION: Final = 1 / 3
"""At most this fraction of the values may be more negative than noise. More suggests standardized or centered data."""
_MAX_DARK_BYTE_VALUE: Final = 32
"""Pixel values from 0 to 255 exceed this unless every picture is dark."""
_MAX_INPUT_RMS: Final = 20.0
_MIN_INPUT_RMS: Final = 1e-3
"""Initial weights and learning rates are made for values around 1, and do not work outside these bounds."""
_INT32_RANGE: Final = (-(2**31), 2**31 - 1)


class FittedInput(NamedTuple):
    """The examples of one input.

    Attributes:
        x: the examples in their stored dtype, shape (n, ...).
        scale: the factor to apply before the examples enter a model; 0 for integers, which become int32.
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
        parts: one array for each input, by name. The name does not matter if there is only one input.
        expected: the model's inputs; empty if there is no model yet. The result has the same order.
        scale: the configured factor, or 0 to choose it automatically.
        where: the source of the examples, for messages.
        allow_missing: whether examples may contain NaN while there is no model.

    Raises:
        DataError: the arrays are not examples, or do not fit the model. The message gives the fix.
    """
    fitted = {}
    if not expected:
        for name, part in parts.items():
            fitted[name] = _fit(part, None, scale, _input_location(where, name, parts), allow_missing)
        return fitted
    if len(expected) == len(parts) == 1:
        (part,) = parts.values()
        return {expected[0].name: _fit(part, expected[0], scale, where)}
    names = [model_input.name for model_input in expected]
    if parts.keys() != set(names):
        message = f"{where}: the model expects the inputs {first_names(names)}"
        raise DataError(DataProblem.UNFIT, f"{message}; provide an .npz file or a dict with one named array per input")
    for model_input in expected:
        fitted[model_input.name] = _fit(
            parts[model_input.name], model_input, scale, _input_location(where, model_input.name, parts)
        )
    return fitted


def _input_location(where: str, name: str, parts: dict[str, Array]) -> str:
    return where if len(parts) == 1 else f"{where}: {name}"


def _fit(x: Array, expected: Input | None, scale: float, where: str, allow_missing: bool = False) -> FittedInput:
    if not x.size:
        raise DataError(DataProblem.MISSING, f"{where}: there are no examples to train on")
    if not (allow_missing and x.dtype.kind == "f"):
        check_finite(x, f"{where}: x")
    if x.ndim == 1:
        x = x[:, None]
    if expected is not None:
        x = _reshape_to_model(x, expected.shape, where)
        if expected.dtype == INT32:
            return FittedInput(_check_token_ids(x, expected, where), 0.0)
        if x.dtype == np.uint8 and not scale and expected.pixel_rule is not None:
            return _fit_pictures(x, expected, expected.pixel_rule, where)
    factor = scale or _default_scale(x, expected)
    if expected is None:
        return FittedInput(x, factor)
    if expected.range and not scale and factor != 1.0:
        _check_bytes(x, where)
    sample = x[:: 1 + x.size // _MAX_SAMPLED_VALUES].astype(np.float32) * np.float32(factor)
    notes: tuple[str, ...] = ()
    if expected.range:
        notes = _compare_range(sample, expected, where)
        _check_error_codes(x, factor, expected, where)
    return FittedInput(x, factor, notes or note_raw_units(sample, expected))


def from_raw(x: Array, expected: Input, where: str) -> Array:
    """Return examples of the input's shape as float32, scaled as by `fit` but unchecked. Raise `DataError`."""
    if x.dtype != np.uint8 or expected.dtype == INT32:
        return x.astype(np.float32)
    if (pixels := expected.pixel_rule) is None:
        return x.astype(np.float32) * np.float32(_default_scale(x, expected))
    _require_range(pixels, expected, where)
    return pixels.apply(x, expected.shape)


def _require_range(pixels: Pixels, expected: Input, where: str) -> None:
    if not pixels.is_known:
        problem = f"{where}: the model is trained, but does not specify the range of its pixels"
        raise DataError(DataProblem.UNFIT, f"{problem}. {ask_for_range(expected.shape)}")


def _fit_pictures(x: Array, expected: Input, pixels: Pixels, where: str) -> FittedInput:
    _require_range(pixels, expected, where)
    black, white = pixels.range
    # `_check_bytes` suggests a scale factor as the remedy, which works only for a range that begins at 0.
    if expected.range and black == 0 and pixels != BYTE_PIXEL_RANGE:
        _check_bytes(x, where, white)
    return FittedInput(x, (white - black) / 255, pixels=pixels)


def takes_raw_bytes(limits: Sequence[float], scaling: str) -> bool:
    """Return whether an input without an `Input.pixel_rule` takes bytes unchanged, given its range and scaling."""
    # A quantized range from 0 to 1 ends slightly above 1.
    return limits[1] > 1.01 if limits else scaling == Scaling.RAW


def _default_scale(x: Array, expected: Input | None) -> float:
    """Return the factor that maps bytes to the range 0 to 1; 1 for other types, or if the model takes raw values."""
    if x.dtype != np.uint8:
        return 1.0
    if expected is None:
        return _BYTE_SCALE
    return 1.0 if takes_raw_bytes(expected.range, expected.scaling) else _BYTE_SCALE


def _reshape_to_model(x: Array, shape: tuple[int, ...], where: str) -> Array:
    """Reshape examples to the model's shape, or explain why that is ambiguous."""
    reshaped = reshape_examples(x, shape)
    if reshaped is not None:
        return reshaped
    actual_shape = x.shape[1:]
    size = math.prod(shape)
    if math.prod(actual_shape) == size:
        remedy = "the axis order is ambiguous; reorder the axes in the file, or pass --processing (data.processing)"
    elif len(actual_shape) == 1 and actual_shape[0] > size:
        remedy = "if a column is not a model input (such as a timestamp or a row number), list it in `ignore`"
    elif len(actual_shape) == 1:
        remedy = "add the missing values to each example"
    else:
        remedy = "crop or resample the examples in the file, or pass --processing (data.processing)"
    raise DataError(
        DataProblem.UNFIT, f"{where}: examples have shape {actual_shape}, but the model expects {shape}; {remedy}"
    )


def _check_token_ids(x: Array, expected: Input, where: str) -> Array:
    """Check token or category ids. They are indices into a table, so each must be in range."""
    low, high = expected.range or _INT32_RANGE
    is_valid = examples_passing(x, lambda block: (block >= low) & (block <= high) & (block % 1 == 0))
    if not is_valid.all():
        first_invalid = int(np.argmin(is_valid))
        problem = (
            f"{where}: example {first_invalid + 1} has values from {x[first_invalid].min():g} to "
            f"{x[first_invalid].max():g}"
        )
        limits = f" from {low:g} to {high:g}" if expected.range else ""
        remedy = "use the same token or category IDs that the model was trained with"
        raise ExamplesError(DataProblem.UNFIT, f"{problem}, but the model expects integers{limits}; {remedy}", is_valid)
    return x


def _check_error_codes(x: Array, factor: float, expected: Input, where: str) -> None:
    """Raise `ExamplesError` for the examples with a value that cannot be a measurement."""
    low, high = expected.range
    limit = _ERROR_CODE_TO_EXPECTED_MAX_RATIO * max(abs(low), abs(high)) / abs(factor)
    if max(float(x.max()), -float(x.min())) > limit:
        is_valid = examples_passing(x, lambda block: np.abs(block.astype(np.float64)) <= limit)
        first_invalid = int(np.argmin(is_valid))
        problem = (
            f"{where}: example {first_invalid + 1} has values from {x[first_invalid].min() * factor:g} to "
            f"{x[first_invalid].max() * factor:g}"
        )
        message = f"{problem}, but the model expects {low:g} to {high:g}; check the sensor and its unit"
        raise ExamplesError(DataProblem.UNFIT, message, is_valid)


def _check_bytes(x: Array, where: str, white: float = 1.0) -> None:
    """Reject bytes that do not look like brightness from 0 to 255, which the default factor assumes."""
    brightest = int(x.max())
    if 0 < brightest <= _MAX_DARK_BYTE_VALUE:
        message = f"{where}: byte values range from 0 to {brightest}, but the expected range is 0 to 255"
        remedy = (
            f"set `scale` to a factor that maps the values to the range 0 to {white:g} "
            f"({white / brightest:.6g} if {brightest} "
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
    rms = np.sqrt(np.square(sample.reshape(-1, sample.shape[-1]), dtype=np.float64).mean(axis=0))
    largest = int(rms.argmax())
    if not (rms[largest] > _MAX_INPUT_RMS or 0 < rms[largest] < _MIN_INPUT_RMS):
        return ()
    if len(expected.columns) == len(rms):
        subject = repr(expected.columns[largest])
    else:
        subject = f"input {expected.name!r}"
    return (
        (
            f"{subject} looks like raw units (values around {rms[largest]:.3g}), and the model does not normalize "
            "it, so training may make little progress. Start the model with a Normalization or Rescaling layer, "
            "or scale the values to about 1 in the same way on all devices (data.scale, data.processing). "
            "Build an anomaly detector with `--standardize device` instead"
        ),
    )


def _compare_range(signed: Array, expected: Input, where: str) -> tuple[str, ...]:
    """Compare values with the range that the model was built for, and return a note if they look wrong.

    Raises:
        DataError: the values are in another unit.
    """
    low, high = expected.range
    largest = max(abs(low), abs(high))
    values = np.abs(signed)
    unit = f" ({expected.unit})" if expected.unit else ""
    problem = f"values reach ±{values.max():.4g}, but the model expects {low:g} to {high:g}{unit}"
    far_count = int((values > _OUTLIER_TO_EXPECTED_MAX_RATIO * largest).sum())
    if far_count > _MAX_OUTLIER_VALUES_FRACTION * np.count_nonzero(values):
        remedy = "set `scale` to the factor that converts your values to that range"
        if (low, high) == (0, 1):
            remedy += f" ({_BYTE_SCALE:.8f} for values from 0 to 255)"
        raise DataError(DataProblem.UNFIT, f"{where}: {problem}; {remedy}")
    if (
        low == 0
        and np.count_nonzero(signed < -_NEGATIVE_NOISE_TO_RANGE_RATIO * high)
        > _MAX_NEGATIVE_VALUES_FRACTION * signed.size
    ):
        problem = (
            f"values range from {signed.min():.4g} to {signed.max():.4g}, but the model expects 0 to {high:g}{unit}"
        )
        remedy = "provide the raw values, without standardizing or centering them"
        raise DataError(DataProblem.UNFIT, f"{where}: {problem}; {remedy}")
    if far_count:
        return (f"{problem}; check the {far_count} values that are far out of range",)
    # This is only a note, because a sensor at rest is not an error.
    if values.max() < largest / 50:
        return (f"{problem}; check that the data uses the same unit",)
    return ()
