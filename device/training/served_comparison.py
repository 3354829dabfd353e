"""Compare versions of an imported model by the files that applications get, and score the user's original too.

Writing the weights back rounds them, which can undo a gain of the trainable file.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from pathlib import Path

import numpy as np

from fleetfed.device.training import known_scores
from fleetfed.device.training.trainer import HeldBackError, TrainingCancelledError, TrainingTask
from fleetfed.device.training.written_back import written_back
from fleetfed.shared.aggregate.meta import Comparison
from fleetfed.shared.data.dataset import Dataset
from fleetfed.shared.errors import ConfigError
from fleetfed.shared.model.arrays import Array
from fleetfed.shared.model.ordinary.application import OrdinaryModel
from fleetfed.shared.model.ordinary.scores import OrdinaryScores, score_ordinary
from fleetfed.shared.model.ordinary.write_back import original_of
from fleetfed.shared.model.tensors import map_file
from fleetfed.shared.wire.analytics import AnalyticsQuery, CountQuery
from fleetfed.shared.wire.metric import Metric

_log = logging.getLogger(__name__)


@dataclass(frozen=True, slots=True, kw_only=True)
class ServedComparison:
    """The answers to a plan's comparison. All but ``score``, the plan's model's own metric, are as in `Trained`."""

    score: float
    comparison: Comparison | None
    counts: tuple[float, ...]
    release_counts: tuple[float, ...]
    original_counts: tuple[float, ...]


def compare_served(
    task: TrainingTask, release: Path, holdout: Dataset, query: AnalyticsQuery, *, threads: int
) -> ServedComparison | None:
    """Score the written-back files of the task's model and of the release, and the original if the query asks for it.

    Returns:
        None if the trainable files must be compared instead: there are no such files, or one does not run here.

    Raises:
        TrainingCancelledError: ``task.cancelled`` returned true.
    """
    assert query.compare is not None
    card, metric = task.card, query.compare.metric
    # Only the trainable file computes the loss that training lowers.
    if not card.runs_written_back or not len(holdout) or (metric is Metric.LOSS and card.metric is not metric):
        return None
    queries = [] if query.counts is None else [query.counts]

    def batches() -> Iterator[tuple[Array, Array, Array | None]]:
        for indices in np.split(np.arange(len(holdout)), range(card.batch, len(holdout), card.batch)):
            if task.cancelled():
                raise TrainingCancelledError
            yield *holdout.batch(indices), holdout.weights(indices)

    def score(name: str, file: Callable[[], bytes]) -> OrdinaryScores | None:
        try:
            scores = known_scores.recall(content := file(), card, holdout)
            if scores is None or not scores.counts.keys() >= set(queries):
                scores = score_ordinary(OrdinaryModel(content, card, num_threads=threads), batches(), queries)
                known_scores.remember(content, card, holdout, scores)
        # The runtimes raise ValueError and RuntimeError for a file that they cannot run.
        except (HeldBackError, ConfigError, ValueError, RuntimeError) as error:
            _log.warning("%s cannot be scored as an application runs it: %s", name, error)
            return None
        return scores

    def compared(scores: OrdinaryScores) -> float:
        return scores.score if metric is card.metric or scores.tally is None else scores.tally.score(metric)

    new = score("the round's model", lambda: written_back(task.model, card))
    old = new and score("the release", lambda: written_back(release, card))
    if new is None or old is None:
        return None
    original = score("the original", lambda: original_of(map_file(task.model), card)) if query.original else None
    comparison = None
    if query.compares_means:
        comparison = Comparison(
            examples=len(holdout),
            candidate=compared(new),
            release=compared(old),
            original=None if original is None else compared(original),
        )
    return ServedComparison(
        score=new.score,
        comparison=comparison,
        counts=_counts(new, query.counts),
        release_counts=_counts(old, query.release_counts),
        original_counts=_counts(original, query.original_counts),
    )


def _counts(scores: OrdinaryScores | None, query: CountQuery | None) -> tuple[float, ...]:
    return () if scores is None or query is None else tuple(scores.counts[query].values.tolist())
