"""Run a Flower ``NumPyClient`` as a trainer. Flower itself is never imported."""

from __future__ import annotations

import math
import threading
from collections.abc import Callable, Mapping
from numbers import Real
from typing import Any, Final

import numpy as np

from fleetfed.device.training.trainer import Evaluated, Trained, TrainingDeclinedError, TrainingTask
from fleetfed.shared.errors import ConfigError
from fleetfed.shared.model.array_list import read_list
from fleetfed.shared.model.arrays import Array
from fleetfed.shared.model.card import ModelCard
from fleetfed.shared.wire.messages import DeclineReason

_LOCK: Final = threading.Lock()
"""Flower gives each client a process, so clients often share a global model. Simulated ones take turns."""


def numpy_client(client: Any) -> Any:
    """Return a ``NumPyClient``, also from the result of its ``to_client()``; None for anything else."""
    client = getattr(client, "numpy_client", client)
    return client if hasattr(client, "fit") and hasattr(client, "to_client") and not isinstance(client, type) else None


class FlowerTrainer:
    """A trainer that calls a Flower client's ``fit`` and ``evaluate``, for a model from `fleetfed.from_flower`.

    Args:
        client: A ``NumPyClient``, or the result of its ``to_client()``.
        config: The ``config`` of both methods, or a function that returns it for a round number, like Flower's
            ``on_fit_config_fn``. It is empty by default.

    Raises:
        ConfigError: ``client`` is not such a client.
    """

    def __init__(
        self, client: Any, config: Mapping[str, Any] | Callable[[int], Mapping[str, Any]] | None = None
    ) -> None:
        self._client, self._config = numpy_client(client), config or {}
        if self._client is None:
            raise ConfigError(f"expected an instance of Flower's NumPyClient, got {type(client).__name__}")

    def prepare(self, card: ModelCard) -> str:
        """Name the client, which holds its own data."""
        return f"held by the Flower client {type(self._client).__name__}"

    def train(self, task: TrainingTask) -> Trained:
        """Call ``fit``, and ``evaluate`` before and after it, as `Trainer.train` specifies."""
        before, initial = self.evaluate(task), read_list(task.model.read_bytes())
        with _LOCK:
            arrays, examples, metrics = self._client.fit(list(initial.values()), self._config_for(task))
            # They may be views of a model that the next client overwrites.
            arrays = [np.array(each) for each in arrays]
        if examples < (needed := max(task.eligibility.minimum_examples, 1)):
            detail = f"too few examples (found {examples}, need {needed})"
            raise TrainingDeclinedError(DeclineReason.TOO_FEW_EXAMPLES, detail)
        if len(arrays) != len(initial):
            raise ConfigError(
                f"the Flower client's fit() returned {len(arrays)} arrays, expected {len(initial)}. "
                "Pass this client's parameters to fleetfed.from_flower()"
            )
        named = dict(zip(initial, arrays, strict=True))
        tensors = {slot.name: np.array(named[slot.name], ndmin=1) for slot in task.card.tensors}
        after, loss = self._evaluate(task, arrays), _find_metric(metrics, "train_loss", "loss")
        return Trained.from_tensors(
            task,
            tensors,
            examples=int(examples),
            training_loss=after.loss if loss is None else _checked_loss(loss),
            holdout_examples=after.examples,
            holdout_score=after.score,
            holdout_loss=after.loss,
            before_score=before.score,
            before_loss=before.loss,
        )

    def evaluate(self, task: TrainingTask) -> Evaluated:
        """Call ``evaluate``, as `EvaluatingTrainer.evaluate` specifies."""
        return self._evaluate(task, list(read_list(task.model.read_bytes()).values()))

    def _evaluate(self, task: TrainingTask, arrays: list[Array]) -> Evaluated:
        with _LOCK:
            loss, examples, metrics = self._client.evaluate(arrays, self._config_for(task))
        if not examples:
            return Evaluated()
        loss = _checked_loss(float(loss))
        score = _find_metric(metrics, "accuracy", "acc") if task.card.classes else loss
        if score is None or (task.card.classes and not 0 <= score <= 1):
            raise ConfigError(
                "the Flower client's evaluate() returned no `accuracy` from 0 to 1. Add it to the metrics, or omit "
                "`classes` in fleetfed.from_flower()"
            )
        return Evaluated(loss, score, int(examples))

    def _config_for(self, task: TrainingTask) -> dict[str, Any]:
        # `fleetfed-device check` has the round 0, and Flower counts from 1.
        return dict(self._config(max(task.round, 1)) if callable(self._config) else self._config)


def _find_metric(metrics: Mapping[str, Any], *endings: str) -> float | None:
    """Return the first number whose name has one of these endings, which are tried in order."""
    found = (value for ending in endings for name, value in metrics.items() if name.lower().endswith(ending))
    return next((float(value) for value in found if isinstance(value, Real)), None)


def _checked_loss(loss: float) -> float:
    """Return a loss as an update can report it, which is never below 0."""
    if not math.isfinite(loss):
        raise TrainingDeclinedError(DeclineReason.DIVERGED, f"the Flower client's loss is {loss}")
    return max(loss, 0.0)
