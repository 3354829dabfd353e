"""Answer the query of a statistics round."""

from __future__ import annotations

from dataclasses import dataclass

from fleetfed.device.training.data import TrainingData
from fleetfed.device.training.trainer import Signals, Trainer, TrainingDeclinedError
from fleetfed.shared.aggregate.statistics import decode_statistics, encode_statistics
from fleetfed.shared.wire.analytics import StatisticsQuery
from fleetfed.shared.wire.messages import DeclineReason


@dataclass(frozen=True, slots=True)
class ComputeStatistics:
    """Compute the device's part of the fleet's statistics."""

    query: StatisticsQuery

    def __call__(self, trainer: Trainer, signals: Signals) -> tuple[int, ...]:
        """Return the words of the answer, or raise as `Trainer.train`."""
        data = getattr(trainer, "data", None)
        if not isinstance(data, TrainingData):
            detail = (
                f"{type(trainer).__name__} has no attribute `data` of type TrainingData. See docs/how-to/trainers.md"
            )
            raise TrainingDeclinedError(DeclineReason.TRAINING_FAILED, detail)
        words = encode_statistics(self.query, data.read(None, allow_missing=True)[0])
        # Decline if a feature has no values: zeros would count toward the cohort without hiding the other devices.
        if not words or (self.query.features and not decode_statistics(self.query, words, count=1).count.all()):
            detail = f"the statistics need {self.query.features} features, each with a value that is not missing"
            if self.query.targets:
                detail += f", and {self.query.targets} values in each target"
            raise TrainingDeclinedError(DeclineReason.CANNOT_ANSWER, detail)
        return words
