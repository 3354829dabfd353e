"""Exchange messages with a Flower ``ClientApp``, as a SuperNode and Flower's FedAvg do. Imports Flower."""

from __future__ import annotations

import logging
import math
import time
from collections.abc import Mapping
from pathlib import Path
from typing import Any, Final

from flwr.app import DEFAULT_TTL, ArrayRecord, ConfigRecord, Context, Message, Metadata, RecordDict
from flwr.app import Array as FlowerArray

from fleetfed.device.training.flower_state import read_state, write_state
from fleetfed.device.training.trainer import TrainingDeclinedError, TrainingTask
from fleetfed.shared.errors import ConfigError
from fleetfed.shared.model.array_list import positions
from fleetfed.shared.model.arrays import Array
from fleetfed.shared.wire.messages import DeclineReason

_log = logging.getLogger(__name__)

_CLIENT_FN_PREFIXES: Final = {"train": "fitins", "evaluate": "evaluateins"}
"""An app with a ``client_fn`` reads the records ``PREFIX.parameters`` and ``PREFIX.config``."""


def array_record(arrays: Mapping[str, Array]) -> ArrayRecord:
    """Return a record with copies of these arrays."""
    return ArrayRecord({key: FlowerArray(array) for key, array in arrays.items()})


class AppNode:
    """One node of an app, with its context.

    Attributes:
        state_file: Where ``context.state`` is kept between messages. With None, it stays in memory.
    """

    def __init__(self, app: Any, node_config: Mapping[str, Any], run_config: Mapping[str, Any]) -> None:
        self.app = app
        self.node_config = dict(node_config)
        self.run_config = dict(run_config)
        self.state_file: Path | None = None
        self._state = RecordDict()
        self._has_client_fn = False
        partition = node_config.get("partition-id")
        self._id = partition + 1 if isinstance(partition, int) else 1

    def fit(
        self, task: TrainingTask, arrays: Mapping[str, Array], config: Mapping[str, Any]
    ) -> tuple[list[Array], int, dict[str, Any]]:
        """Let the app train. Return its arrays in the order of ``arrays``, its number of examples, and its metrics.

        Raises:
            TrainingDeclinedError: The app replied with an error.
            ConfigError: The app has no function for training, lacks a setting, or sent an invalid reply.
        """
        reply = self._send("train", task, arrays, config)
        if reply is None:
            raise ConfigError("the Flower app cannot train. Register a function with @app.train(), without a name")
        if reply.has_error():
            _log.warning("the Flower app's training replied with an error: %s", reply.error.reason)
            raise TrainingDeclinedError(DeclineReason.TRAINING_FAILED, f"the Flower app replied: {reply.error.reason}")
        examples, metrics = _read_metrics(reply.content, "train")
        if not examples:
            return [], 0, metrics
        return _read_arrays(reply.content, list(arrays)), examples, metrics

    def evaluate(
        self, task: TrainingTask, arrays: Mapping[str, Array], config: Mapping[str, Any]
    ) -> tuple[int, dict[str, Any]]:
        """Let the app evaluate. Return its number of examples, which is 0 if it has no result, and its metrics.

        Raises:
            ConfigError: The app lacks a setting, or sent an invalid reply.
        """
        reply = self._send("evaluate", task, arrays, config)
        if reply is None:
            return 0, {}
        # As in Flower, a failed evaluation does not stop the node from training.
        if reply.has_error():
            _log.warning("the Flower app's evaluation replied with an error: %s", reply.error.reason)
            return 0, {}
        return _read_metrics(reply.content, "evaluate")

    def _send(self, kind: str, task: TrainingTask, arrays: Mapping[str, Array], config: Mapping[str, Any]) -> Any:
        """Return the app's reply, or None if it has no function for this kind of message."""
        # `fleetfed-device check` uses round 0, and must not change the device's state.
        file = self.state_file if task.round else None
        if file is not None:
            self._state = read_state(file, task.since)
        context = Context(0, self._id, dict(self.node_config), self._state, dict(self.run_config))
        # No public API shows which functions an app has or whether it uses `client_fn`, so infer that from errors.
        try:
            reply = self.app(self._message(kind, max(task.round, 1), arrays, config), context)
        except KeyError as error:
            if error.args == (f"{_CLIENT_FN_PREFIXES[kind]}.parameters",) and not self._has_client_fn:
                self._has_client_fn = True
                return self._send(kind, task, arrays, config)
            raise ConfigError(
                f"the Flower app's {kind} function raised KeyError: {error}. If that is a setting, add it to "
                "`config`, `node_config` or `run_config` of FlowerTrainer"
            ) from error
        except ValueError as error:
            if str(error).startswith(f"No {kind} function registered"):
                return None
            raise
        if not isinstance(reply, Message):
            raise ConfigError(f"the Flower app's {kind} function must return a Message, got {type(reply).__name__}")
        self._state = context.state
        if file is not None:
            write_state(file, task.since, self._state)
        return reply

    def _message(self, kind: str, round_number: int, arrays: Mapping[str, Array], config: Mapping[str, Any]) -> Message:
        try:
            settings = ConfigRecord({"server-round": round_number, **config})
        except TypeError as error:
            raise ConfigError(f"Flower does not accept the `config` of FlowerTrainer: {error}") from error
        records = {"arrays": array_record(arrays), "config": settings}
        if self._has_client_fn:
            prefix = _CLIENT_FN_PREFIXES[kind]
            records = {f"{prefix}.parameters": records["arrays"], f"{prefix}.config": settings}
        metadata = Metadata(
            run_id=0,
            message_id=f"{kind}-{round_number}",
            src_node_id=0,
            dst_node_id=self._id,
            reply_to_message_id="",
            group_id=str(round_number),
            created_at=time.time(),
            ttl=DEFAULT_TTL,
            message_type=kind,
        )
        return Message(content=RecordDict(records), metadata=metadata)


def _read_metrics(content: RecordDict, kind: str) -> tuple[int, dict[str, Any]]:
    """Return a reply's number of examples, and all its metrics."""
    metrics: dict[str, Any] = {}
    # A `client_fn` reports its custom metrics in a ConfigRecord.
    for key in ("fitres.metrics", "evaluateres.metrics"):
        metrics.update(content.config_records.get(key, {}))
    for record in content.metric_records.values():
        metrics.update(record)
    examples = metrics.get("num-examples", metrics.get("num_examples"))
    if not isinstance(examples, int | float) or not 0 <= examples < math.inf:
        raise ConfigError(
            f"the Flower app's {kind} reply must have a MetricRecord with a count in `num-examples`, got {examples!r}"
        )
    return int(examples), metrics


def _read_arrays(content: RecordDict, keys: list[str]) -> list[Array]:
    """Return a reply's arrays in the order of the model's keys."""
    records = list(content.array_records.values())
    if len(records) != 1:
        raise ConfigError(f"the Flower app's train reply must have one ArrayRecord, got {len(records)}")
    record = records[0]
    if set(record) == set(positions(len(keys))) != set(keys):
        keys = positions(len(keys))
    mismatches = [f"{key} is missing" for key in keys if key not in record]
    mismatches += [f"{key} is not in the model" for key in record if key not in keys]
    if mismatches:
        raise ConfigError(
            f"the Flower app's train reply does not match the model: {'; '.join(mismatches[:10])}. "
            "Pass this app's initial ArrayRecord to fleetfed.from_flower()"
        )
    return [record[key].numpy() for key in keys]
