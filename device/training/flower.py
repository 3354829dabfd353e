"""Run a Flower ``ClientApp`` or ``NumPyClient`` as a trainer. Flower is imported only for an app."""

from __future__ import annotations

import math
import threading
from collections.abc import Callable, Mapping
from numbers import Real
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final

import numpy as np

from fleetfed.device.training.trainer import Evaluated, Trained, TrainingDeclinedError, TrainingTask
from fleetfed.shared.errors import ConfigError
from fleetfed.shared.model.array_list import read_list, read_record
from fleetfed.shared.model.arrays import Array
from fleetfed.shared.model.card import ModelCard
from fleetfed.shared.wire.messages import DeclineReason

if TYPE_CHECKING:
    from fleetfed.device.training.flower_app import AppNode

_LOSS_NAME_SUFFIXES: Final = ("eval_loss", "test_loss", "val_loss", "loss", "mse", "mae")
"""Flower does not prescribe a name for the loss in an app's evaluation."""
_CLIENT_LOCK: Final = threading.Lock()
"""Flower gives each client its own process, so clients often keep the model in a global variable. Simulated clients
must take turns."""


def numpy_client(client: Any) -> Any:
    """Return a ``NumPyClient``, also from the result of its ``to_client()``; None for anything else."""
    client = getattr(client, "numpy_client", client)
    return client if hasattr(client, "fit") and hasattr(client, "to_client") and not isinstance(client, type) else None


def is_client_app(client: Any) -> bool:
    """Return whether an object is a ``ClientApp``, without importing Flower."""
    return any(base.__name__ == "ClientApp" and base.__module__.startswith("flwr.") for base in type(client).__mro__)


class FlowerTrainer:
    """A trainer that runs a Flower client, for a model from `fleetfed.from_flower`.

    Args:
        client: A ``ClientApp``, a ``NumPyClient``, or the result of its ``to_client()``.
        config: The ``config`` for training and evaluation, or a function that returns it for a round number, like
            Flower's ``on_fit_config_fn``. It is empty by default. An app also finds ``server-round`` in it.
        node_config: An app's ``context.node_config``. `simulate` adds ``partition-id`` and ``num-partitions`` if they
            are missing.
        run_config: An app's ``context.run_config``.

    Raises:
        ConfigError: ``client`` is not such a client, or it is not an app and has a ``node_config`` or ``run_config``.

    Examples:
        ``client_app.py`` is your Flower app, and a function in it returns the initial ``ArrayRecord``.

        >>> import fleetfed
        >>> from client_app import app, initial_arrays
        >>> from fleetfed.device import FlowerTrainer
        >>> clients = [FlowerTrainer(app, run_config={"iterations": 1})] * 3
        >>> run = fleetfed.simulate(fleetfed.from_flower(initial_arrays()), clients, rounds=2, progress=False)
        >>> run.history[-1]["contributors"]
        3
    """

    def __init__(
        self,
        client: Any,
        config: Mapping[str, Any] | Callable[[int], Mapping[str, Any]] | None = None,
        *,
        node_config: Mapping[str, Any] | None = None,
        run_config: Mapping[str, Any] | None = None,
    ) -> None:
        self._client = numpy_client(client)
        self._config = config or {}
        self._node: AppNode | None = None
        if is_client_app(client):
            # Imported late, because it imports Flower.
            from fleetfed.device.training import flower_app

            self._node = flower_app.AppNode(client, node_config or {}, run_config or {})
        elif self._client is None:
            raise ConfigError(f"expected an instance of Flower's ClientApp or NumPyClient, got {type(client).__name__}")
        elif node_config or run_config:
            raise ConfigError("a NumPyClient has no context. Omit `node_config` and `run_config`, or pass a ClientApp")

    def for_partition(self, position: int, count: int) -> FlowerTrainer:
        """Return the trainer for one of ``count`` simulated devices. An app gets a new context."""
        if self._node is None:
            return self
        node_config = {"partition-id": position, "num-partitions": count} | self._node.node_config
        return FlowerTrainer(self._node.app, self._config, node_config=node_config, run_config=self._node.run_config)

    def keep_state_in(self, directory: Path) -> None:
        """Store an app's ``context.state`` in this directory, so that it outlives the process."""
        if self._node is not None:
            self._node.state_file = directory / "flower-state.bin"

    def prepare(self, card: ModelCard) -> str:
        """Name the client, which holds its own data."""
        if self._node is not None:
            return "held by the Flower app"
        return f"held by the Flower client {type(self._client).__name__}"

    def train(self, task: TrainingTask) -> Trained:
        """Let the client train, and evaluate before and after that, as `Trainer.train` specifies."""
        before = self.evaluate(task)
        file = task.model.read_bytes()
        names = list(read_list(file))
        initial = read_record(file)
        with _CLIENT_LOCK:
            if self._node is None:
                arrays, examples, metrics = self._client.fit(list(initial.values()), self._config_for(task))
            else:
                arrays, examples, metrics = self._node.fit(task, initial, self._config_for(task))
            # Copy the arrays, because they may be views of a model that the next client overwrites.
            arrays = [np.array(array) for array in arrays]
        if examples < (needed := max(task.eligibility.minimum_examples, 1)):
            detail = f"too few examples (found {examples}, need {needed})"
            raise TrainingDeclinedError(DeclineReason.TOO_FEW_EXAMPLES, detail)
        if len(arrays) != len(initial):
            raise ConfigError(
                f"the Flower client's fit() returned {len(arrays)} arrays, expected {len(initial)}. "
                "Pass this client's parameters to fleetfed.from_flower()"
            )
        named = dict(zip(names, arrays, strict=True))
        tensors = {slot.name: np.array(named[slot.name], ndmin=1) for slot in task.card.tensors}
        after = self._evaluate(task, dict(zip(initial, arrays, strict=True)))
        loss = _find_metric(metrics, "train_loss", "loss")
        return Trained.from_tensors(
            task,
            tensors,
            examples=int(examples),
            training_loss=after.loss if loss is None else _check_loss(loss),
            holdout_examples=after.examples,
            holdout_score=after.score,
            holdout_loss=after.loss,
            before_score=before.score,
            before_loss=before.loss if before.examples == after.examples else None,
        )

    def evaluate(self, task: TrainingTask) -> Evaluated:
        """Let the client evaluate, as `EvaluatingTrainer.evaluate` specifies."""
        return self._evaluate(task, read_record(task.model.read_bytes()))

    def _evaluate(self, task: TrainingTask, arrays: Mapping[str, Array]) -> Evaluated:
        with _CLIENT_LOCK:
            if self._node is None:
                loss, examples, metrics = self._client.evaluate(list(arrays.values()), self._config_for(task))
            else:
                examples, metrics = self._node.evaluate(task, arrays, self._config_for(task))
                loss = _find_metric(metrics, *_LOSS_NAME_SUFFIXES)
        if not examples:
            return Evaluated()
        if not task.card.classes:
            if loss is None:
                raise ConfigError(
                    f"the Flower app's evaluation has no loss, only {', '.join(metrics)}. Add a metric `loss`"
                )
            loss = _check_loss(float(loss))
            return Evaluated(loss, loss, int(examples))
        accuracy = _find_metric(metrics, "accuracy", "acc")
        if loss is not None:
            loss = _check_loss(float(loss))
        if accuracy is None or not 0 <= accuracy <= 1:
            raise ConfigError(
                "the Flower client's evaluate() returned no `accuracy` from 0 to 1. Add it to the metrics, or omit "
                "`classes` in fleetfed.from_flower()"
            )
        return Evaluated(1 - accuracy if loss is None else loss, accuracy, int(examples))

    def _config_for(self, task: TrainingTask) -> dict[str, Any]:
        # `fleetfed-device check` uses round 0, but Flower counts rounds from 1.
        return dict(self._config(max(task.round, 1)) if callable(self._config) else self._config)


def _find_metric(metrics: Mapping[str, Any], *endings: str) -> float | None:
    """Return the metric whose name has one of these endings. Earlier endings win, then shorter names."""
    for ending in endings:
        for name in sorted(metrics, key=len):
            if name.lower().endswith(ending) and isinstance(metrics[name], Real):
                return float(metrics[name])
    return None


def _check_loss(loss: float) -> float:
    """Clamp a loss to at least 0, as an update requires. Decline the plan if the loss is not finite."""
    if not math.isfinite(loss):
        raise TrainingDeclinedError(DeclineReason.DIVERGED, f"the Flower client's loss is {loss}")
    return max(loss, 0.0)
