"""The interface of trainers, which train the plan's model on the device's own data.

The default is `TfliteTrainer` (`fleetfed.device.training.tflite`). To use another `Trainer`, name a factory with
``trainer = "module:factory"`` in ``device.toml``. The factory is called with the device's configuration and returns a
`Trainer`; docs/how-to/trainers.md has examples.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Any, NamedTuple, Protocol, TypeVar, runtime_checkable

import numpy as np
from numpy.typing import NDArray

from fleetfed.shared.aggregate.meta import Comparison
from fleetfed.shared.data.dataset import Dataset
from fleetfed.shared.errors import FleetFedError, HeldBack
from fleetfed.shared.model.arrays import Array
from fleetfed.shared.model.card import ModelCard
from fleetfed.shared.model.scoring.detection_scores import f1_score
from fleetfed.shared.model.tensors import flat_weights, read_tensors
from fleetfed.shared.wire.messages import DeclineReason, Eligibility, Training

Floats = NDArray[np.float32]
Scores = NDArray[np.float64]
"""Each example's score, shape (n,). The mean is the card's `compared_metric`. For an object detector, it is the
`BoxCounts`, shape (n, 3)."""


def overall_score(scores: Scores) -> float:
    """Return the card's `compared_metric` over all examples."""
    return f1_score(scores) if scores.ndim == 2 else float(scores.mean())


class HeldBackError(FleetFedError):
    """Raised if a version must not be released.

    Attributes:
        reason: A stable, machine-readable label.
        detail: A human-readable explanation that stays on the device.
    """

    def __init__(self, reason: HeldBack, detail: str) -> None:
        self.reason = reason
        self.detail = detail
        super().__init__(reason, detail)

    def __str__(self) -> str:
        return self.detail


class InterruptedCheckError(FleetFedError):
    """Raised if the check was interrupted; it starts again later."""


class TrainingDeclinedError(FleetFedError):
    """Raised if there is no result; the device then declines the plan.

    Attributes:
        reason: A stable, machine-readable label.
        detail: A human-readable explanation.
    """

    def __init__(self, reason: DeclineReason, detail: str) -> None:
        self.reason = reason
        self.detail = detail
        super().__init__(reason, detail)

    def __str__(self) -> str:
        return f"{self.reason}: {self.detail}"


class UnfitPlanError(TrainingDeclinedError):
    """Raised if the plan does not fit the model or the trainer. That does not count against the device's health."""


class NoEvaluateMethodError(TrainingDeclinedError):
    """Raised if the trainer, here or in a FaaS function, has no ``evaluate()`` method."""


class TrainingCancelledError(FleetFedError):
    """Raised if the training was cancelled."""


@dataclass(frozen=True, slots=True, kw_only=True)
class TrainingTask:
    """The training task for one round.

    Attributes:
        training: The plan's training settings.
        eligibility: The plan's data requirements.
        card: The model card.
        model: The model file to start from. Do not modify it.
        rng: The source of all randomness.
        since: The last version that was not produced by a round. Discard any state from before that version.
        round: The round number.
        counted: The recent rounds whose updates were counted. Do not carry over state from any other round, because the
            next sum would expose that state as this device's contribution.
        correction: A term to add to each gradient, as float32 of shape (parameters,). Only SCAFFOLD simulations set it.
        cancelled: Returns whether to stop without a result. Call it often.
        until: The end of the plan's training time, on the ``time.monotonic`` clock. ``time_is_up`` extends this by the
            time spent reading the examples.
        time_is_up: Returns whether to stop and return the partial work. Call it after each batch, passing the seconds
            that the trainer needs to finish up.
    """

    training: Training
    eligibility: Eligibility
    card: ModelCard
    model: Path
    rng: np.random.Generator
    cancelled: Callable[[], bool]
    since: int = 0
    round: int = 0
    counted: tuple[int, ...] = ()
    correction: Floats | None = None
    until: float = math.inf
    time_is_up: Callable[[float], bool] = lambda _: False

    def tensors(self) -> dict[str, Floats]:
        """Read the initial weights, by name, each as float32 in its shape in the model; see `read_tensors`."""
        return read_tensors(self.model, self.card)


@dataclass(frozen=True, slots=True, kw_only=True, eq=False)
class Trained:
    """The result of local training.

    Attributes:
        delta: The trained minus the initial weights, as finite float32 of shape (parameters,).
        examples: The number of distinct examples in the full workload. It is the update's weight, before the cap.
        labeled: For an object detector, how many of them have a label of a class that learns. If its recipe says so,
            the weight counts only these. None keeps ``examples``.
        seen: The number of examples processed in all epochs, without the repetitions for ``min_steps``.
        steps: The number of batches completed.
        planned: The number of planned batches if time ran out, and otherwise 0. The device compensates for the skipped
            batches.
        training_loss: The mean loss over these examples.
        holdout_examples: The number of held-out examples.
        holdout_score, holdout_loss: The trained model's mean metric and loss on the held-out examples; 0 without any.
        before_score, before_loss: The held-out metric and loss before training, which the update reports to the fleet.
            If ``before_loss`` is None, the update reports the trained model's scores instead.
        holdout_baseline, comparison, profile, counts, release_counts, original_counts: The analytics, filled in by
            the device.
        weight: The update's weight, filled in by the device. If it is 0, ``examples`` is used.
        full_weight: The weight before any compensation or reduction, filled in by the device.
    """

    delta: Floats
    examples: int
    seen: int
    steps: int
    training_loss: float
    labeled: int | None = None
    planned: int = 0
    holdout_examples: int = 0
    holdout_score: float = 0.0
    holdout_loss: float = 0.0
    before_score: float = 0.0
    before_loss: float | None = None
    holdout_baseline: float | None = None
    comparison: Comparison | None = None
    profile: tuple[float, ...] = ()
    counts: tuple[float, ...] = ()
    release_counts: tuple[float, ...] = ()
    original_counts: tuple[float, ...] = ()
    weight: int = 0
    full_weight: int = 0

    @classmethod
    def from_tensors(
        cls, task: TrainingTask, tensors: Mapping[str, Any], *, examples: int, training_loss: float, **measured: Any
    ) -> Trained:
        """Build a result from a custom trainer's weights.

        Args:
            task: The training task.
            tensors: The trained weights, with the keys and shapes of `TrainingTask.tensors`. They are converted to
                float32.
            examples: The number of distinct training examples.
            training_loss: The mean training loss.
            measured: Other attributes of this class.

        Raises:
            ConfigError: A tensor is missing or has the wrong shape.
        """
        delta = flat_weights(tensors, task.card) - flat_weights(task.tensors(), task.card)
        attributes: dict[str, Any] = {"seen": examples, "steps": 1} | measured
        return cls(delta=delta, examples=examples, training_loss=training_loss, **attributes)


class Trainer(Protocol):
    """The interface of trainers. Calls never overlap.

    Examples:
        This one only shrinks the weights. See docs/how-to/trainers.md for trainers that learn.

        >>> import fleetfed
        >>> from fleetfed.device import Trained, Trainer
        >>> class Decay(Trainer):
        ...     def prepare(self, card):
        ...         return "needs no data"
        ...     def train(self, task):
        ...         weights = {name: 0.99 * tensor for name, tensor in task.tensors().items()}
        ...         return Trained.from_tensors(task, weights, examples=100, training_loss=0.0)
        >>> run = fleetfed.simulate("digits", "data", rounds=1, trainer=lambda device, data: Decay(), progress=False)
        >>> run.history[0]["examples"]
        300
    """

    def prepare(self, card: ModelCard) -> str:
        """Load the data, check it against a model, and describe it in a few lines.

        Raises:
            ConfigError: The data is missing or does not fit the model.
        """

    def train(self, task: TrainingTask) -> Trained:
        """Train the model on this device's data.

        Raises:
            TrainingDeclinedError: There is no result. The device declines the plan with this reason.
            DataError: The data is currently unavailable. The device reports that it is not ready, and retries.
            TrainingCancelledError: ``task.cancelled`` returned true.
        """


@runtime_checkable
class MeasuringTrainer(Protocol):
    """An optional trainer interface for checking a version before applications use it."""

    def measure(self, card: ModelCard, model: Path, interrupted: Callable[[], bool]) -> Scores:
        """Measure a version on this device's examples.

        Args:
            card, model: The version's card and model file.
            interrupted: Returns whether to stop. Call it often.

        Returns:
            The metric for each example, as float64 of shape (n,). It is empty if there are no examples. For a
            single-label classifier, scale the scores so that their mean is the balanced accuracy. For an object
            detector, the shape is (n, 3): each picture's true positives, false positives and false negatives.

        Raises:
            HeldBackError: The version must not be used.
            InterruptedCheckError: ``interrupted`` returned true.
        """


@dataclass(frozen=True, slots=True)
class Evaluated:
    """A model's mean loss and mean metric on a number of examples."""

    loss: float = 0.0
    score: float = 0.0
    examples: int = 0


@runtime_checkable
class EvaluatingTrainer(Protocol):
    """An optional trainer interface for evaluation rounds, and for comparing a version with the release."""

    def evaluate(self, task: TrainingTask) -> Evaluated:
        """Measure the task's model on this device's held-out examples, without training.

        Raises:
            TrainingDeclinedError, DataError, TrainingCancelledError: As in `Trainer.train`.
        """


@runtime_checkable
class PredictingTrainer(Protocol):
    """An optional trainer interface for metrics such as recall and AUC."""

    def predict_holdout(self, task: TrainingTask) -> Iterator[tuple[Array, Array, Array]]:
        """Run the task's initial model on this device's held-out examples. It is called after the training.

        Yields:
            For each batch, the model's outputs, the examples and their targets. The outputs are float32 of shape
            (k, ...), or a structured array for several outputs. Examples and targets are in the format of
            `Dataset.batch`.
        """


@runtime_checkable
class ExampleSource(Protocol):
    """An optional trainer interface for data profiles, a regression's baseline and personal layers."""

    def examples(self, card: ModelCard) -> tuple[Dataset, Dataset] | None:
        """Return the training and held-out examples, oldest first, or None if there are none for this model."""


class Signals(NamedTuple):
    """The device's signals to a running task.

    Attributes:
        cancelled: Returns whether to stop without a result.
        finish: Returns whether to stop and return the partial work.
    """

    cancelled: Callable[[], bool] = lambda: False
    finish: Callable[[], bool] = lambda: False


_T = TypeVar("_T")
Work = Callable[[Trainer, Signals], _T]
"""A function that uses a trainer; all such functions are in `fleetfed.device.training.work`."""
