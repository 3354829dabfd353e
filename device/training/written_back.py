"""Make the file that applications get for a version of an imported model. This runs in the training process."""

from __future__ import annotations

import hashlib
import logging
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any, Final

from fleetfed.device.training.trainer import HeldBackError
from fleetfed.shared.errors import ConfigError, HeldBack
from fleetfed.shared.model.card import ModelCard
from fleetfed.shared.model.ordinary.application import OrdinaryModel, load_error_of_original
from fleetfed.shared.model.ordinary.write_back import write_back
from fleetfed.shared.model.runtime.interpreter import Model
from fleetfed.shared.model.tensors import map_file

_log = logging.getLogger(__name__)

_MAX_CACHED_FILES: Final = 2
"""A release check and a canary each compare two versions."""
_cached_files: Final[dict[tuple[bytes, ModelCard], bytes]] = {}


def written_back(model: Path | bytes, card: ModelCard) -> bytes:
    """Return the original file with the weights of the trainable file. The latest results are cached.

    Raises:
        HeldBackError: `NOT_WRITTEN_BACK`. This error never depends on the device's data.
    """
    try:
        trained = map_file(model) if isinstance(model, Path) else model
        key = hashlib.sha256(trained).digest(), card
        data = _cached_files.pop(key, None)
        if data is None:
            written = write_back(trained, card)
            data = written.data
            if written.warning:
                _log.warning("%s", written.warning)
    except ConfigError as error:
        raise HeldBackError(HeldBack.NOT_WRITTEN_BACK, str(error)[:300]) from error
    _cached_files[key] = data
    for old in list(_cached_files)[:-_MAX_CACHED_FILES]:
        _cached_files.pop(old, None)
    return data


@contextmanager
def open_as_application(
    model: Path | bytes, card: ModelCard, *, threads: int = 1, module: Any = None
) -> Iterator[Model | OrdinaryModel]:
    """Open what applications run for a version: its written-back file if it has one, else the file itself.

    If this runtime cannot even load the user's original, the version is not at fault, and the file itself is opened.

    Raises:
        HeldBackError, ConfigError, ValueError, RuntimeError: as `written_back`, `Model` and `OrdinaryModel`.
    """
    if card.runs_written_back and (ordinary := _open_written_back(model, card, threads)):
        yield ordinary
        return
    with Model(model, card, num_threads=threads, module=module) as runtime:
        yield runtime


def _open_written_back(model: Path | bytes, card: ModelCard, threads: int) -> OrdinaryModel | None:
    file = written_back(model, card)
    try:
        return OrdinaryModel(file, card, num_threads=threads)
    except (ValueError, RuntimeError):
        if not load_error_of_original(map_file(model) if isinstance(model, Path) else model, card):
            raise
    return None
