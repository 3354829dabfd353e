"""Examples from files or from a sensor: read within bounds, fitted to the model, split by a seed. numpy only.

`docs/data.md` says how data must look. Examples stay in the type that they were stored in (one byte per pixel, say) and
become float32 batch by batch, times `Dataset.scale`; so a device holds its data once, and small::

    dataset = load(DataConfig(path=Path("digits.npz")), card)
    training, holdout = split(dataset, holdout=0.2, seed=7)
    x, y = training.batch(rng.permutation(len(training))[:16])
"""

from __future__ import annotations

from dataclasses import dataclass, replace
from typing import Any

import numpy as np
from numpy.typing import NDArray

from fleetfed.shared import datafile, datafunction, inputs
from fleetfed.shared.arrays import Array
from fleetfed.shared.datafile import MIB, size_error
from fleetfed.shared.datasource import DataConfig
from fleetfed.shared.errors import ConfigError
from fleetfed.shared.model.card import ModelCard
from fleetfed.shared.targets import Targets

Indices = NDArray[np.integer[Any]]


@dataclass(frozen=True, slots=True, eq=False)
class Dataset:
    """Examples and what they are to teach.

    Attributes:
        x: numbers of any type, shape (n, ...); a structured array with a field for each input where there are several.
        y: int32 class numbers or float32 numbers, shape (n, ...); (n, 0) where the examples themselves are learned.
        scales: for each input, the factor for its values on their way into a model; 0 for whole numbers that stay so.
        names: of the classes, where they have names.
        notes: what was left out or looks odd, for people.
    """

    x: Array
    y: Array
    scales: tuple[float, ...] = (1.0,)
    names: tuple[str, ...] = ()
    notes: tuple[str, ...] = ()

    def __len__(self) -> int:
        return int(self.y.shape[0])

    def batch(self, indices: Indices) -> tuple[Array, Array]:
        """Copies of the chosen examples as a model takes them, and their targets.

        Examples are scaled float32, or int32 for words and categories, shape (k, ...); a structured array stays one.
        """
        x = self.x[indices]
        if x.dtype.names is None:
            return _scaled(x, self.scales[0]), self.y[indices]
        parts = {name: _scaled(x[name], scale) for name, scale in zip(x.dtype.names, self.scales, strict=True)}
        return join_inputs(parts), self.y[indices]

    def take(self, indices: Indices) -> Dataset:
        """Another data set of the chosen examples."""
        return replace(self, x=self.x[indices], y=self.y[indices])


def join_inputs(parts: dict[str, Array]) -> Array:
    """Return one structured array with a field for each input, shape (n,)."""
    first = next(iter(parts.values()))
    whole = np.empty(len(first), dtype=[(name, part.dtype, part.shape[1:]) for name, part in parts.items()])
    for name, part in parts.items():
        whole[name] = part
    return whole


def _scaled(x: Array, scale: float) -> Array:
    if not scale:
        return x
    x = x.astype(np.float32)
    if scale != 1.0:
        x *= np.float32(scale)
    return x


def load(config: DataConfig, card: ModelCard | None = None, *, arrays: object = None) -> Dataset:
    """Read the configured source and fit it to a model.

    Args:
        config: the source.
        card: of the model. Without one the data are only read; their labels may be any text or numbers, or be missing.
        arrays: examples in memory, as a sensor's function returns them, in place of the source; None for none.

    Raises:
        DataError: the data are missing, damaged, too large, or do not fit; the message says where and what to do.
        ConfigError: a setting is wrong.
    """
    targets = Targets(card)
    if arrays is not None:
        content, where = datafunction.as_content(arrays, config, targets, "the arrays"), "the arrays"
    elif config.function:
        content, where = datafunction.read(config, targets), config.function
    elif config.path is None:
        raise ConfigError("no data: set path to a file or function to a sensor's module:name")
    else:
        content, where = datafile.read(config, config.path, targets), str(config.path)
    if config.processing:
        content, where = datafunction.process(config, content, targets), f"{where} after {config.processing}"
    examples = datafile.count(content, where)
    size = sum(part.nbytes for part in content.x.values())
    if examples > config.max_examples or size > config.max_mib * MIB:
        raise size_error(where, f"{examples} examples of {size} bytes")
    taken = inputs.fit(content.x, card.inputs if card else (), scale=config.scale, where=where)
    parts = {name: each.x for name, each in taken.items()}
    return Dataset(
        join_inputs(parts) if len(parts) > 1 else next(iter(parts.values())),
        targets.fit(content.y, examples, where),
        tuple(each.scale for each in taken.values()),
        tuple(targets.names),
        (*content.notes, *(note for each in taken.values() for note in each.notes)),
    )


def source_stamp(config: DataConfig) -> tuple[object, ...]:
    """Return a value that changes when a file of the source is written or replaced."""
    found: list[object] = []
    for path in (config.path, config.labels):
        try:
            status = path.stat() if path else None
        except OSError as error:
            found.append(error.errno)
        else:
            found.append(status and (status.st_mtime_ns, status.st_size, status.st_ino))
    return tuple(found)


def split(dataset: Dataset, *, holdout: float, seed: int) -> tuple[Dataset, Dataset]:
    """Split into training and holdout examples; the same seed and data always give the same split.

    Where each example has a class, every class gives its share if it has at least two examples, so that a small holdout
    set still sees the classes that the device has. Training never ends up empty. When examples are appended, nearly all
    others stay on their side.

    Args:
        dataset: at least one example.
        holdout: part to hold out, 0..0.9.
        seed: of the split.

    Returns:
        Training and holdout data; the latter is empty for ``holdout = 0`` or a single example.
    """
    of_classes = dataset.y.ndim == 1 and dataset.y.dtype.kind == "i"
    held = _held_out(dataset.y if of_classes else np.zeros(len(dataset), dtype=np.int32), holdout, seed)
    if not held.any():
        return dataset, dataset.take(np.empty(0, dtype=np.intp))
    return dataset.take(np.flatnonzero(~held)), dataset.take(np.flatnonzero(held))


def _held_out(y: Array, holdout: float, seed: int) -> NDArray[np.bool_]:
    held = np.zeros(y.shape[0], dtype=np.bool_)
    wanted = min(round(holdout * y.shape[0]), y.shape[0] - 1)
    if wanted < 1:
        return held
    rng = np.random.default_rng(seed)
    # An example keeps its place in the draw when others are appended, so that few change sides.
    order = np.argsort(rng.random(y.shape[0]), kind="stable")
    # Largest remainders: each label's share is rounded down, and the labels that lost most by it give one more.
    groups = [order[y[order] == label] for label in np.unique(y)]
    shares = [min(holdout * group.size, group.size - 1) for group in groups]
    counts = [int(share) for share in shares]
    missing = wanted - sum(counts)
    for index in sorted(range(len(groups)), key=lambda i: (counts[i] - shares[i], i))[: max(missing, 0)]:
        if counts[index] + 1 < groups[index].size:
            counts[index] += 1
    for group, count in zip(groups, counts, strict=True):
        held[group[:count]] = True
    # Labels with one example each give nothing above; then the split is drawn without regard to labels.
    if not held.any():
        held[order[:wanted]] = True
    return held
