"""Load the device's examples, split them into training and held-out examples, and describe them."""

from __future__ import annotations

import logging
from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import replace
from functools import partial
from typing import Final

import numpy as np

from fleetfed.shared.aggregate.outliers import drop_outliers
from fleetfed.shared.data import dataset, sources
from fleetfed.shared.data.config import DataConfig
from fleetfed.shared.data.dataset import Dataset
from fleetfed.shared.data.fitting import box_rows
from fleetfed.shared.data.formats.columns import note_unnamed
from fleetfed.shared.data.load_stats import LOAD_STATS
from fleetfed.shared.data.names import first_names
from fleetfed.shared.data.readings.examples import has_readings
from fleetfed.shared.errors import ConfigError, DataError, DataProblem
from fleetfed.shared.model.arrays import Array, blocks, part_of
from fleetfed.shared.model.card import Input, ModelCard, Output, Task
from fleetfed.shared.system.console import printable
from fleetfed.shared.training.feature_store import FeatureStore
from fleetfed.shared.training.features import Batches, FeatureCache, uncached

_log = logging.getLogger(__name__)

_MAX_LISTED_CLASSES: Final = 20


class TrainingData:
    """Training and held-out examples from the configured source. A ``data.function`` is called for every read.

    Args:
        config: the ``[data]`` table.
        arrays: examples in memory, such as ``(x, y)``. ``x`` is numeric with shape (n, ...). ``y`` has integer or
            string labels of shape (n,), or other numeric targets of shape (n, ...).
        on_note: called with each new remark on the data; by default it is logged.

    Attributes:
        config: as given.

    Examples:
        A trainer's factory passes the ``data`` of its `DeviceConfig` instead.

        >>> from pathlib import Path
        >>> import numpy as np
        >>> from fleetfed.device import DataConfig, TrainingData
        >>> training, held_out = TrainingData(DataConfig(path=Path("data/d-01.npz"))).read(None)
        >>> x, y = training.batch(np.arange(16))
        >>> x.shape, x.dtype.name, y.shape, y.dtype.name
        ((16, 8, 8, 1), 'float32', (16,), 'int32')
    """

    def __init__(
        self, config: DataConfig, *, arrays: object = None, on_note: Callable[[str], object] | None = None
    ) -> None:
        self._on_note = on_note or partial(_log.warning, "data: %s")
        self._arrays = arrays
        self.config = config
        self._parts: tuple[Dataset, Dataset] | None = None
        self._origin: tuple[object, ...] = ()
        self._notes: tuple[str, ...] = ()
        self._problem: tuple[DataProblem, str] | None = None
        self._reads_once = False
        self._is_pinned = False
        # A function's examples are not on disk, and their deletion cannot be detected. Their features stay in memory.
        file = None if config.function else config.features
        self._features = FeatureCache(FeatureStore(file, config) if file else None)

    @contextmanager
    def read_once(self) -> Iterator[None]:
        """Repeat the result of the first `read` in this block, even if the source is a function or has changed."""
        self._reads_once = True
        try:
            yield
        finally:
            self._reads_once = self._is_pinned = False

    @LOAD_STATS.timed()
    def read(self, card: ModelCard | None, *, allow_missing: bool = False) -> tuple[Dataset, Dataset]:
        """Return the training and the held-out examples.

        Args:
            card: card of the model that the examples must fit; None while there is no model.
            allow_missing: whether inputs may have missing values.

        Raises:
            DataError: the data cannot be read, or does not fit the model.
        """
        config = replace(self.config, allow_missing=allow_missing)
        # The stamp is taken before reading, so that a change during the reading is noticed next time.
        origin = self._origin if self._is_pinned and self._parts else (sources.stamp(config), allow_missing, card)
        is_stale = not self._is_pinned and (config.function or origin != self._origin)
        self._is_pinned = self._reads_once
        if is_stale or not self._has_cached_result:
            # Free the old examples first, because old and new ones may not fit in memory together.
            self._parts = None
            self._problem = None
            self._origin = origin
            self._features.reset()
            try:
                examples = drop_outliers(self._load(config, card), card)
                parts = dataset.split(examples, holdout=config.holdout, seed=config.seed)
                if config.holdout and not len(parts[1]) and not (card and card.is_local_detector):
                    raise _too_few_error(examples)
            except ConfigError as error:
                # The problem is kept, so that a bad file is not read again and again. It is kept as text, because the
                # traceback would keep the arrays in memory.
                problem = error.problem if isinstance(error, DataError) else DataProblem.UNREADABLE
                self._problem = problem, str(error)
                raise DataError(*self._problem) from error
            self._parts = parts
            if (notes := (*examples.notes, *note_unnamed(examples.columns, card))) != self._notes:
                self._notes = notes
                for note in notes:
                    self._on_note(note)
        if self._problem is not None:
            raise DataError(*self._problem)
        assert self._parts is not None
        return self._parts

    def _load(self, config: DataConfig, card: ModelCard | None) -> Dataset:
        return dataset.load(config, card, arrays=self._arrays)

    @property
    def _has_cached_result(self) -> bool:
        """Whether the result of the last `read` stays valid until the source's stamp changes."""
        if self._problem is None:
            return self._parts is not None
        # An I/O error or a missing permission can end without any change to the file.
        return self._problem[0] is not DataProblem.MISSING

    def batches(self, card: ModelCard, *, evict: bool = True) -> Batches:
        """Return the source of batches of the examples that were read last; see `FeatureCache.batches`."""
        # Do not cache features that change between reads: standardized inputs depend on the machine's statistics, and
        # sensor windows are selected again each time.
        if self._parts is None or self._origin[-1] != card or card.scales_on_device or self.has_readings(card):
            return uncached
        return self._features.batches(self._parts[0], card, stamp=self._origin[0], evict=evict)

    def has_readings(self, card: ModelCard | None) -> bool:
        """Return whether the source holds timed readings for this model, instead of examples."""
        return self._arrays is None and has_readings(self.config, card)

    def read_if_available(self, card: ModelCard) -> tuple[Dataset, Dataset] | None:
        """Return the training and the held-out examples; a data function is called only if it has not run yet.

        Args:
            card: card of the model that the examples must fit.

        Returns:
            None if there are no examples, or they do not fit.
        """
        if self.config.function and self._origin[-1:] not in ((), (None,)):
            return self._parts if self._origin[-1:] == (card,) else None
        try:
            return self.read(card)
        except ConfigError:
            return None

    def for_measuring(self, card: ModelCard) -> Dataset | None:
        """Return the available examples for measuring a version: the held-out ones if there are any."""
        parts = self.read_if_available(card)
        if parts is None:
            return None
        training, holdout = parts
        return holdout if len(holdout) else training

    def describe(self, card: ModelCard | None) -> str:
        """Describe the data in a few lines for the person at the device.

        Raises:
            DataError: as `read`.
        """
        training, holdout = self.read(card)
        parts = {name if len(training.all_inputs) > 1 else "": part for name, part in training.all_inputs.items()}
        sizes = " and ".join(
            f"{' x '.join(map(str, part.shape[1:]))} values ({name}{', ' if name else ''}{part.dtype.name})"
            for name, part in parts.items()
        )
        lines = [f"{len(training)} training and {len(holdout)} holdout examples of {sizes}"]
        for name in training.all_targets.dtype.names or ("",):
            lines += _describe_labels(training, card, name)
        if training.all_weights is not None:
            lines.append(f"weights    {first_names(training.all_weights.dtype.names or (self.config.sample_weight,))}")
        for index, (name, part) in enumerate(parts.items()):
            scale = training.scales[index] or 1
            values = f"{float(part.min()) * scale:.4g} to {float(part.max()) * scale:.4g}"
            if card and (pixels := training.pixels.get(card.inputs[index].name)):
                values = f"bytes from {part.min()} to {part.max()}, where black to white becomes {pixels}"
            expected = _describe_range(card.inputs[index]) if card else ""
            lines.append(f"values     {name}{': ' if name else ''}{values}{expected}")
        if training.columns:
            lines.append(f"columns    {first_names(training.columns)}")
        return "\n".join([*lines, *(f"note       {note}" for note in self._notes)])


def _too_few_error(examples: Dataset) -> DataError:
    """Return why nothing is held out. Such a device would hide the scores of its whole secure sum."""
    problem = "the data has a single example, but needs two"
    remedy = "Add another example"
    if examples.places is not None and examples.places["cut"].all():
        problem = "all windows overlap, but the device needs two that share no row"
        remedy = "Wait for more readings, label a longer or a second stretch"
    purpose = "one to train on, and one to hold out for comparing releases"
    return DataError(DataProblem.TOO_FEW, f"{problem}: {purpose}. {remedy}, or set holdout to 0")


def _describe_labels(data: Dataset, card: ModelCard | None, name: str) -> list[str]:
    """Return a line that describes one output's labels in the whole data set; none if there are no labels."""
    output = next((candidate for candidate in card.outputs if candidate.name == name), card.output) if card else None
    y = part_of(data.all_targets, name)
    is_multi_label = output is not None and output.task is Task.MULTI_LABEL
    prefix = f"{name}: " if name else ""
    if not y.size or y.dtype.kind in "US":
        return []
    if card.objects if card else box_rows.are_boxes(y):
        return _describe_boxes(y, data.names)
    if not is_multi_label and part_of(data.batch(np.arange(1))[1], name).dtype.kind != "i":
        return [f"targets    {prefix}{float(y.min()):.4g} to {float(y.max()):.4g}, {y[0].size} for each example"]
    counts: Counter[int] = Counter()
    for block in blocks(y):
        labels, numbers = np.unique(
            np.nonzero(block)[-1] if is_multi_label else block.astype(np.int32), return_counts=True
        )
        counts.update(dict(zip(labels.tolist(), numbers.tolist(), strict=True)))
    if output and output.ignore_class is not None:
        del counts[output.ignore_class]
    return [f"classes    {prefix}{_describe_classes(counts, output.class_names if output else data.names, output)}"]


def _describe_boxes(y: Array, names: tuple[str, ...]) -> list[str]:
    empty = int((~y.any(axis=(1, 2))).sum())
    return [
        f"boxes      {_describe_classes(box_rows.count_classes(y), names, None) or 'none'}",
        f"pictures   {len(y) - empty} with boxes, {empty} empty",
    ]


def _describe_classes(counts: Counter[int], names: tuple[str, ...], output: Output | None) -> str:
    shown = [f"{printable(names[label]) if label < len(names) else label}: {counts[label]}" for label in sorted(counts)]
    more = len(shown) - _MAX_LISTED_CLASSES
    text = ", ".join(shown[:_MAX_LISTED_CLASSES]) + (f" and {more} more" if more > 0 else "")
    return f"{text} (examples of {len(counts)} of {output.classes} classes)" if output else text


def _describe_range(expected: Input) -> str:
    if not expected.range:
        return ""
    (low, high), unit = expected.range, expected.unit
    return f"; the model expects {low:g} to {high:g}{f' ({unit})' if unit else ''}"
