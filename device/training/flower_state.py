"""Keep a Flower app's ``context.state`` in a file, because a device ends its training process when it is idle."""

from __future__ import annotations

import logging
from pathlib import Path

import msgpack
from flwr.app import Array, ArrayRecord, ConfigRecord, MetricRecord, RecordDict

from fleetfed.shared.system.files import write_atomic

_log = logging.getLogger(__name__)


def read_state(path: Path, since: int) -> RecordDict:
    """Return the stored state. It is empty if the file is missing, is corrupt, or has another `TrainingTask.since`."""
    state = RecordDict()
    try:
        stored = msgpack.unpackb(path.read_bytes())
        if stored["since"] != since:
            return state
        for name, record in stored["arrays"].items():
            arrays = {}
            for key, (dtype, shape, stype, data) in record.items():
                arrays[key] = Array(dtype=dtype, shape=tuple(shape), stype=stype, data=data)
            state[name] = ArrayRecord(arrays)
        for name, record in stored["metrics"].items():
            state[name] = MetricRecord(record)
        for name, record in stored["configs"].items():
            state[name] = ConfigRecord(record)
    except FileNotFoundError:
        return state
    except (OSError, ValueError, TypeError, KeyError, AttributeError) as error:
        _log.warning("%s cannot be used (%s). The Flower app starts with an empty state", path, error)
        return RecordDict()
    return state


def write_state(path: Path, since: int, state: RecordDict) -> None:
    """Store a state. An empty one needs no file, and a full disk is only logged."""
    arrays = {}
    for name, record in state.array_records.items():
        arrays[name] = {key: (array.dtype, array.shape, array.stype, array.data) for key, array in record.items()}
    metrics = {name: dict(record) for name, record in state.metric_records.items()}
    configs = {name: dict(record) for name, record in state.config_records.items()}
    try:
        if state:
            data = msgpack.packb({"since": since, "arrays": arrays, "metrics": metrics, "configs": configs})
            write_atomic(path, data, mode=0o600)
        else:
            path.unlink(missing_ok=True)
    except OSError as error:
        _log.warning("%s cannot be written (%s). The Flower app loses its latest state", path, error)
