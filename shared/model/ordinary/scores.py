"""Score an original or written-back file, in one pass over the examples."""

from __future__ import annotations

from collections.abc import Collection, Iterable
from dataclasses import dataclass

import numpy as np

from fleetfed.shared.model.arrays import Array, part_of
from fleetfed.shared.model.card import ModelCard
from fleetfed.shared.model.ordinary.application import OrdinaryModel
from fleetfed.shared.model.scoring.balanced import Tally, tally_batch, total_of
from fleetfed.shared.model.scoring.counts import Counts, count_predictions
from fleetfed.shared.model.scoring.detection_scores import count_boxes, f1_score
from fleetfed.shared.model.scoring.scores import imported_losses, score_examples
from fleetfed.shared.wire.analytics import CountQuery
from fleetfed.shared.wire.metric import Metric


@dataclass(frozen=True, slots=True)
class OrdinaryScores:
    """The model's own metric as ``score``, a classifier's ``tally``, and the ``counts`` for each query.

    ``by_example`` has the `example_scores`, unless an output was not finite.
    """

    score: float
    tally: Tally | None
    counts: dict[CountQuery, Counts]
    by_example: Array | None


def example_scores(card: ModelCard, outputs: Array, x: Array, y: Array) -> Array:
    """Return each example's metric without its sample weight, shape (n,), or an object detector's `BoxCounts`."""
    if card.objects:
        return np.array(count_boxes(outputs, y, card.objects), np.float64)
    return (imported_losses if card.metric is Metric.LOSS else score_examples)(card, outputs, x, y)


def score_ordinary(
    model: OrdinaryModel, batches: Iterable[tuple[Array, Array, Array | None]], queries: Collection[CountQuery]
) -> OrdinaryScores:
    """Score at least one batch of examples, targets and sample weights. The weights apply only to a loss.

    Raises:
        ValueError, RuntimeError: the runtime cannot run the file, or an output is not finite.
    """
    card = model.card
    counts = {query: Counts(query, np.zeros(query.size)) for query in queries}
    parts, weights, tallies = [], [], list[Tally]()
    is_finite = True
    for x, y, w in batches:
        outputs = model.infer(x)
        is_finite &= all(np.isfinite(part_of(outputs, output.name)).all() for output in card.outputs)
        parts.append(example_scores(card, outputs, x, y))
        weights.append(np.ones(len(y), np.float32) if w is None or card.metric is not Metric.LOSS else w)
        if card.classes:
            tallies = [total_of([*tallies, tally_batch(card, outputs, x, y)])]
        for query, total in counts.items():
            total.values[:] += count_predictions(query, card, outputs, x, y)
    scores = np.concatenate(parts)
    if not np.isfinite(scores).all():
        raise ValueError("the model's output is not finite")
    score = f1_score(scores) if card.objects else float((scores * np.concatenate(weights)).mean())
    return OrdinaryScores(score, tallies[0] if tallies else None, counts, scores if is_finite else None)
