"""Collect training examples in an application; no identity or configuration is needed.

A device trains on them if ``data.path`` is the store's directory.
"""

from __future__ import annotations

import logging
import math
import time
from collections.abc import Iterable, Mapping, Sequence
from datetime import date, datetime
from numbers import Real
from pathlib import Path
from typing import Any

import numpy as np
from numpy.typing import ArrayLike

from fleetfed.device.serving import example_file, previews, sample
from fleetfed.device.serving.example_file import NO_CLASS_MESSAGE, describe, is_label
from fleetfed.device.serving.sampler import Sampler, sampler_of
from fleetfed.shared.data.fitting.box_stored import Boxes, pack_boxes
from fleetfed.shared.data.formats import example_store
from fleetfed.shared.data.formats.folders.folder import has_media
from fleetfed.shared.errors import ConfigError, StorageError
from fleetfed.shared.model.arrays import Array
from fleetfed.shared.system.logs import warn_once

_log = logging.getLogger(__name__)

Arrays = ArrayLike | Mapping[str, ArrayLike]


class Examples:
    """A durable store of this device's training examples, which the device reads while the application adds more.

    Any number of threads and processes may use a store. Each call but `offer` is one transaction, which is on disk
    when the call returns. A crash or a power cut loses only the call that it interrupts.

    The limits are saved in the store. None keeps the saved limit. A new store has no limits on examples, and 0
    removes one. The sample is always limited.

    Args:
        directory: The store's directory, which is created if it is missing. Only its owner and group can read it.
        keep: The maximum number of examples. The oldest ones are deleted first.
        keep_days: The number of days after which an example expires. The device stops using it at once. It is deleted
            when the store is next opened or changed. After a pause or a jump of the clock, deletion waits for an hour.
        keep_per_class: The maximum number of examples of each class, so that frequent classes do not displace rare
            ones. A class is a name, an index or a one-hot vector. Other labels cause a warning.
        sample_size: The number of inputs in the sample of `offer`; 100 in a new store. Successors for those that
            expire are stored too: usually 1.3 times as many, and at most six times as many. Up to six
            days of inputs share their successors, so a burst lowers its neighbors' chance once it has expired.
        sample_days: The number of days after which an unlabeled input expires; 30 in a new store. A lower
            ``keep_days`` applies too, and counts from the offer.
        sample_mib: The most that all unlabeled inputs and previews may take, in MiB; 128 in a new store.

    Raises:
        ConfigError: A limit is invalid, or the directory has pictures or recordings instead of a store.
        StorageError: The store cannot be written, or is corrupt. All methods but `offer` raise this, and they also
            raise it for a full disk or a store that stays locked.

    Examples:
        >>> import numpy as np
        >>> from fleetfed.device import Examples
        >>> examples = Examples("examples", keep=5000, keep_days=30)
        >>> examples.add(np.zeros((128, 3), np.float32), label="fall")
        >>> examples.counts()
        {'fall': 1}
    """

    def __init__(
        self,
        directory: str | Path,
        *,
        keep: int | None = None,
        keep_days: float | None = None,
        keep_per_class: int | None = None,
        sample_size: int | None = None,
        sample_days: float | None = None,
        sample_mib: float | None = None,
    ) -> None:
        self._directory = Path(directory).absolute()
        self._name = str(self._directory)
        arguments = {"keep": keep, "keep_days": keep_days, "keep_per_class": keep_per_class}
        arguments |= {"sample_size": sample_size, "sample_days": sample_days, "sample_mib": sample_mib}
        limits = {name: _to_limit(name, value) for name, value in arguments.items() if value is not None}
        if not example_store.is_store(self._directory) and has_media(self._directory):
            problem = f"{self._directory} has pictures or recordings, which a device would no longer read"
            raise ConfigError(f"{problem}. Give the store a directory of its own")
        self._sampler.unsaved_limits = (self._sampler.unsaved_limits or {}) | limits
        try:
            with self._sampler.transaction(timeout=0) as connection:
                self._sampler.expire(connection)
                classes = connection.execute("SELECT DISTINCT class FROM examples").fetchall()
                example_file.enforce_limits(connection, {label for (label,) in classes})
        except StorageError as error:
            if not example_file.is_transient(error):
                raise
            # The application must start anyway. The next transaction saves the limits.
            self._sampler.start_writing()

    @property
    def _sampler(self) -> Sampler:
        return sampler_of(self._name)

    def offer(self, x: Arrays, preview: previews.Preview | None = None) -> str | None:
        """Offer an input for the random sample, which `fleetfed-device label` or `label` then labels.

        Call this for every input. It never raises, and never waits for the disk: a thread writes the few inputs that
        are kept. An invalid input, a full disk or a locked store is logged as a warning.

        Args:
            x: One input, exactly as the interpreter gets it: of any numeric dtype, also quantized, in the model's
                input shape with or without a batch axis of 1. For several inputs, pass a mapping keyed by input name.
            preview: What a person needs if ``x`` is features. A picture is a gray or RGB array of shape
                (height, width) or (height, width, 3), usually uint8. A sound is ``(samples, rate)``.

        Returns:
            An ID for `label`, or None if the input is not kept.
        """
        return sampler_of(self._name).offer(_pack_offer, x, preview)

    def label(
        self,
        offered: str | None,
        label: Arrays | None = None,
        *,
        boxes: Boxes | None = None,
        weight: float | None = None,
    ) -> bool:
        """Make an offered input an example, or correct its label.

        Args:
            offered: What `offer` returned, also in an earlier process.
            label, boxes, weight: As for `add`. A numeric label has the shape of one target.

        Returns:
            False if the input was not kept, has expired, or has made room for another.

        Raises:
            ConfigError: `add` would reject the label.
        """
        if offered is None:
            return False
        targets = _to_stored_example(_name_targets(label, weight))
        (targets,) = [targets] if boxes is None else _with_boxes([targets], [boxes])
        self._sampler.flush()
        with self._sampler.transaction() as connection:
            return sample.label(connection, self._directory, str(offered), targets, time.time()) is not None

    def add(
        self, x: Arrays, label: Arrays | None = None, *, boxes: Boxes | None = None, weight: float | None = None
    ) -> None:
        """Store one example.

        Every example must have the same arrays and shapes as those in the store. 8-bit and 16-bit integer arrays keep
        their dtype. Other numbers are stored as float32.

        Args:
            x: The input, in the model's input shape without a batch axis, and of any numeric dtype. For a model with
                several inputs, pass a mapping keyed by input name.
            label: A class name, a class index or a numeric array in the shape of one target. For a model with several
                outputs, pass a mapping keyed by output name. Omit it for an autoencoder.
            boxes: For an object detector, in place of ``label``: ``(class, center_x, center_y, width, height)`` for
                each object, as fractions of the picture. A class is a name or an index. ``[]`` marks a false alarm.
                A float array of shape (k, 5) also works.
            weight: The example's sample weight. Pass it for all examples or for none.

        Raises:
            ConfigError: A value is not finite, the weight or a class index is negative, a box is invalid, or the
                example differs in form from the stored ones.
        """
        examples = [_to_stored_example(_name_arrays(x, label, weight))]
        self._insert(examples if boxes is None else _with_boxes(examples, [boxes]))

    def extend(
        self,
        x: Arrays,
        labels: Arrays | None = None,
        *,
        boxes: Iterable[Boxes] | None = None,
        weights: ArrayLike | None = None,
    ) -> None:
        """Store a batch of examples, or none of them if one is invalid. This is much faster than `add` for each.

        Args:
            x, labels, boxes, weights: The same as for `add`, with a leading axis of length n, which may be 0.
                So ``x`` is numeric with shape (n, ...), and ``weights`` are floats of shape (n,).

        Raises:
            ConfigError: The lengths differ, or `add` would reject an example.
        """
        arrays = _name_arrays(x, labels, weights)
        if len({array.shape[:1] for array in arrays.values()}) > 1 or not all(array.ndim for array in arrays.values()):
            raise ConfigError(f"extend() needs one entry per example in each array, but got {describe(arrays)}")
        rows = zip(*arrays.values(), strict=True)
        if examples := [_to_stored_example(dict(zip(arrays, map(np.asarray, row), strict=True))) for row in rows]:
            self._insert(examples if boxes is None else _with_boxes(examples, list(boxes)))

    def forget(self, *, before: date | None = None, since: date | None = None, label: str | int | None = None) -> int:
        """Delete the examples that match all given conditions, or all examples, and overwrite them in the file.

        Unlabeled inputs of that time are deleted too, unless ``label`` is given. What the fleet's model has already
        learned stays in the model.

        Args:
            before: Only examples that were added before this ``datetime``. A ``date`` means its start in local time.
            since: Only examples that were added at this time or later.
            label: Only examples of this class, which is a name or an index.

        Returns:
            The number of deleted examples.

        Raises:
            ConfigError: An argument has the wrong type, or ``label`` is given and an example has no class.
        """
        times = _to_timestamp("since", since, -math.inf), _to_timestamp("before", before, math.inf)
        if not isinstance(label, str | Real | np.bool_ | None):
            raise ConfigError(f"label: expected a class name or index, got {label!r:.60}. Call forget() for each class")
        class_value = label if label is None or isinstance(label, str) else float(label)
        with self._sampler.forgetting(*(times if label is None else (0.0, 0.0))) as connection:
            self._sampler.expire(connection)
            classless = "SELECT 1 FROM examples WHERE time >= ? AND time < ? AND class IS NULL"
            if label is not None and connection.execute(classless, times).fetchone():
                raise ConfigError(f"forget(label={label!r}) deleted nothing, {NO_CLASS_MESSAGE}. Omit `label`")
            statement = "DELETE FROM examples WHERE time >= ? AND time < ? AND (? OR class = ?)"
            return connection.execute(statement, (*times, label is None, class_value)).rowcount

    def counts(self) -> dict[str | int | None, int]:
        """Return the number of examples of each class. The key None counts those whose label is not a class."""
        with self._sampler.transaction() as connection:
            self._sampler.expire(connection)
            return dict(connection.execute("SELECT class, count(*) FROM examples GROUP BY class"))

    def __len__(self) -> int:
        return sum(self.counts().values())

    def _insert(self, examples: Sequence[dict[str, Array]]) -> None:
        with self._sampler.transaction() as connection:
            example_file.insert(connection, self._directory, examples)


def _to_limit(name: str, value: object) -> float:
    number = float(value) if isinstance(value, Real) else math.nan
    is_required = name.startswith("sample")
    if (
        not 0 <= number < math.inf
        or (number % 1 and not name.endswith(("days", "mib")))
        or (is_required and not number)
    ):
        remedy = "Pass a positive number" if is_required else "Pass a positive number, or 0 for no limit"
        raise ConfigError(f"{name} = {value!r} is not a valid limit. {remedy}")
    return number


def _pack_offer(x: Arrays, preview: previews.Preview | None) -> tuple[bytes, bytes]:
    arrays = _to_stored_example(_name_arrays(x, None, None)) | {example_store.OFFERED_ARRAY_NAME: np.array(True)}
    try:
        shown = previews.to_arrays(preview)
    except ConfigError as error:
        warn_once(_log, f"an offered input is kept without its preview: {error}")
        shown = {}
    return example_store.pack(arrays), example_store.pack(shown)


def _to_timestamp(name: str, moment: object, default: float) -> float:
    if moment is None:
        return default
    if not isinstance(moment, date):
        raise ConfigError(f"{name}: expected a datetime or a date, got {moment!r:.60}. Convert it to a datetime")
    return (moment if isinstance(moment, datetime) else datetime.combine(moment, datetime.min.time())).timestamp()


def _name_arrays(x: Arrays, label: Arrays | None, weight: ArrayLike | None) -> dict[str, Array]:
    """Return the arrays by the names that they would have in an ``.npz``."""
    inputs = x if isinstance(x, Mapping) else {"x": x}
    arrays = _as_arrays(inputs) | _name_targets(label, weight)
    for name in inputs or ("x",):
        if name not in arrays or arrays[name].dtype.kind not in "biuf":
            raise ConfigError(f"the input {name!r} is not an array of numbers")
    return arrays


def _name_targets(label: Arrays | None, weight: ArrayLike | None) -> dict[str, Array]:
    labels = {f"y_{name}": target for name, target in label.items()} if isinstance(label, Mapping) else {"y": label}
    return _as_arrays({**labels, "sample_weight": weight})


def _as_arrays(values: Mapping[str, Any]) -> dict[str, Array]:
    try:
        return {name: np.asarray(value) for name, value in values.items() if value is not None}
    # PyTorch raises the latter two for a tensor that is on a GPU or needs gradients.
    except (ValueError, TypeError, RuntimeError) as error:
        raise ConfigError(f"the example is not an array of numbers: {error}") from error


def _to_stored_example(arrays: dict[str, Array]) -> dict[str, Array]:
    """Return one example's arrays in the dtypes in which they are stored."""
    stored = {}
    for name, array in arrays.items():
        if name == "sample_weight" and (array.dtype.kind not in "biuf" or (array < 0).any()):
            raise ConfigError(
                f"weight: expected 0 or more, got {array.tolist()!r:.60}. Correct it, or skip the example"
            )
        if is_label(name) and array.dtype.kind == "i" and array.size == 1 and array.item() < 0:
            remedy = "Skip this example. If the label is a regression target, pass it as a float"
            raise ConfigError(f"{name}: expected a class index of 0 or more, got {array.item()}. {remedy}")
        if array.dtype.kind == "U" and not array.ndim and str(array).strip():
            stored[name] = array
        elif array.dtype.kind not in "biuf" or not array.size:
            problem = f"{name}: expected numbers or one class name, got {array.tolist()!r:.60}"
            raise ConfigError(f"{problem}. For an object detector, pass `boxes`" if name == "y" else problem)
        else:
            compact = array.ndim and array.dtype.kind != "f" and array.dtype.itemsize <= 2
            with np.errstate(over="ignore"):
                stored[name] = array if compact else array.astype(np.float32)
            if not np.isfinite(stored[name]).all():
                raise ConfigError(f"{name} contains NaN, infinity or a number that is too large. Skip this example")
    return stored


def _with_boxes(examples: list[dict[str, Array]], boxes: list[Boxes]) -> list[dict[str, Array]]:
    if any(map(is_label, examples[0])):
        raise ConfigError("an example has both a label and boxes. Omit the label, since each box has its class")
    if len(boxes) != len(examples):
        raise ConfigError(f"boxes: expected {len(examples)} lists, got {len(boxes)}. Pass one for each picture")
    return [example | pack_boxes(example_boxes) for example, example_boxes in zip(examples, boxes, strict=True)]
