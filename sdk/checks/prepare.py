"""Fit a model to the devices' data before a simulation or a local fleet trains it."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from dataclasses import replace
from pathlib import Path
from typing import Any, Final

import numpy as np

from fleetfed.models import builder, keras_source
from fleetfed.models.assembly.built import BuiltModel, InputRange, describe_model
from fleetfed.models.assembly.size import size_warnings
from fleetfed.models.loader import SourceKind, load_and_report, source_kind
from fleetfed.sdk.caller import RawDataWarning, warn
from fleetfed.sdk.checks import standardize
from fleetfed.sdk.data import datasets
from fleetfed.sdk.data.sources import DataSource
from fleetfed.sdk.models import as_run, targets_of
from fleetfed.sdk.run import Run
from fleetfed.shared.aggregate.baseline import has_baseline
from fleetfed.shared.aggregate.statistics import Statistics
from fleetfed.shared.data import dataset
from fleetfed.shared.data.config import DataConfig
from fleetfed.shared.data.examples import Examples
from fleetfed.shared.data.sources import name_classes
from fleetfed.shared.errors import ConfigError
from fleetfed.shared.model.card import ModelCard
from fleetfed.shared.model.series import NOTHING_TO_TRAIN_MESSAGE

_MAX_SAMPLED_DEVICES: Final = 8


def prepare_files(
    source: str,
    data: str,
    partitioning: datasets.PartitionConfig,
    reading: DataConfig | None,
    on_progress: Callable[[str], object],
    *,
    settings: Mapping[str, Any],
    input_range: InputRange | None = None,
    class_names: Sequence[str] = (),
    columns: Sequence[str] = (),
    sample_rate: int = 0,
    **hints: Any,
) -> tuple[BuiltModel, datasets.Partition]:
    """Return the model and the devices' examples for a command's MODEL and DATA.

    ``settings`` are the run's settings. ``hints`` are ``loss``, ``objective`` and ``batch_size``. ``on_progress`` gets
    the lines for the user.

    Raises:
        ConfigError: The model cannot be loaded, or the data does not fit it.
    """

    def read_data(model: BuiltModel) -> tuple[BuiltModel, datasets.Partition]:
        _check_learns(model.card)
        card = describe_model(model.card, input_range, class_names, columns, sample_rate)
        card = datasets.complete_card(model.data, card, data, reading)
        return replace(model, card=card), datasets.load(data, partitioning, card, reading)

    def targets() -> Any:
        return targets_of(DataSource(datasets.first_source(data, reading)))

    def rebuild(statistics: Statistics) -> BuiltModel:
        return standardize.build(source, keras_source.flags(**hints), statistics, targets())

    def show_warning(warning: str) -> None:
        on_progress(f"Warning: {warning}")

    datasets.check_exists(data)
    kind = source_kind(source)
    if kind not in (SourceKind.BUILT_IN, SourceKind.FILE_WITH_CARD):
        hints["class_names"] = class_names
    if kind is SourceKind.ORDINARY_TFLITE:
        hints["input_range"] = input_range
    model, partition = read_data(load_and_report(source, on_progress, seed=partitioning.seed, targets=targets, **hints))
    for size_warning in size_warnings(model.card):
        show_warning(size_warning)
    if settings.get("replay"):
        return model, partition
    if kind is not SourceKind.KERAS:
        if warning := standardize.raw_data_warning(model, partition.devices, standardize.BUILT_MODEL_REASON):
            show_warning(warning)
        return model, partition
    standardized = standardize.apply(model, partition.devices, rebuild, show_warning, settings)
    if standardized is not None:
        model, partition = read_data(standardized)
    if standardized is not None or model.card.scales_on_device:
        on_progress(standardize.describe(model.card))
    return model, partition


def _check_learns(card: ModelCard) -> None:
    if card.is_local_detector:
        raise ConfigError(f"{NOTHING_TO_TRAIN_MESSAGE}. `fleetfed backtest` tries the detector on logs")


def prepare_run(
    model: Any,
    sources: Sequence[DataSource],
    *,
    settings: Mapping[str, Any],
    seed: int,
    batch_size: int | None,
    may_standardize: bool,
    progress: bool,
) -> Run:
    """Return the initial run for the arguments of Python's `simulate`.

    Raises:
        ConfigError: The model cannot be loaded, or the data does not fit it.
    """

    def with_names(run: Run) -> Run:
        _check_learns(run.card)
        # All tables are read in the order of the first one.
        card = dataset.complete_inputs(run.card, sources[0].config, arrays=sources[0].arrays)
        paths = (source.config.path for source in sources)
        return replace(run, card=name_classes(run.model, card, paths, sources[0].config))

    def rebuild(statistics: Statistics) -> BuiltModel:
        if is_name:
            options = keras_source.flags(batch_size=start.card.batch)
            return standardize.build(str(model), options, statistics, targets_of(sources[0]))
        return builder.build(model, batch_size=start.card.batch, y=targets_of(sources[0]), standardize=statistics)

    is_name = isinstance(model, str | Path)
    is_keras = source_kind(model) is SourceKind.KERAS if is_name else not isinstance(model, Run)
    if is_keras and batch_size is None:
        # As in Keras's `fit`, a dataset's batches set the size. A device with few examples has only a smaller batch.
        batch_size = max(source.batch_size for source in sources) or None
    start = with_names(as_run(model, seed=seed, data=sources[0], batch_size=batch_size))
    if not may_standardize:
        return start
    built = BuiltModel(data=start.model, card=start.card)
    if not (is_keras and all(source.is_readable for source in sources)):
        reason = "some devices' data cannot be read before training" if is_keras else standardize.BUILT_MODEL_REASON
        if warning := standardize.raw_data_warning(built, sample_examples(sources, built), reason):
            _warn_of_raw_data(warning)
        return start
    standardized = standardize.apply(built, _read_examples(sources, start.card), rebuild, _warn_of_raw_data, settings)
    if standardized is None:
        return start
    if progress:
        print(f"{standardize.describe(standardized.card)}. To deploy it, use the file from `run.save`", flush=True)
    return with_names(Run(model=standardized.data, card=standardized.card))


def sample_examples(sources: Sequence[DataSource], model: BuiltModel) -> list[Examples]:
    """Return the examples of the first few readable sources, to show their scale.

    The result is empty if the model takes any scale, or if the examples do not fit it.
    """
    if not standardize.is_sensitive_to_scale(model):
        return []
    try:
        readable = [source for source in sources if source.is_readable]
        return _read_examples(readable[:_MAX_SAMPLED_DEVICES], model.card)
    # Whoever trains or evaluates on these examples reports the error.
    except (ConfigError, OSError):
        return []


def _read_examples(sources: Sequence[DataSource], card: ModelCard) -> list[Examples]:
    """Return each device's examples, with its ``data.scale`` applied."""
    devices = []
    for source in sources:
        # A subset's `x` is freed with it. That of the whole data set would stay.
        data = (whole := source.load(card)).take(np.arange(len(whole)))
        is_bytes = data.x.dtype == np.uint8
        needs_scaling = not is_bytes and data.scales != (1.0,)
        devices.append(Examples.of(data.batch(np.arange(len(data)))[0] if needs_scaling else data.x, data.y))
        # Bytes are never standardized, so all pictures would fill the memory for nothing.
        if is_bytes and not has_baseline(card):
            break
    return devices


def _warn_of_raw_data(message: str) -> None:
    warn(message, RawDataWarning)
