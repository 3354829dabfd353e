"""Score an original or written-back file, in one pass over the examples."""

from __future__ import annotations

from collections.abc import Collection, Iterable
from dataclasses import dataclass

import numpy as np

from fleetfed.shared.model.arrays import Array
from fleetfed.shared.model.balanced import Tally, tally_batch, total_of
from fleetfed.shared.model.counts import Counts, count_predictions
from fleetfed.shared.model.detection_scores import count_boxes, f1_score
from fleetfed.shared.model.ordinary import OrdinaryModel
from fleetfed.shared.model.scores import imported_losses, score_examples
from fleetfed.shared.wire.analytics import CountQuery
from fleetfed.shared.wire.metric import Metric


@dataclass(frozen=True, slots=True)
class OrdinaryScores:
    """The model's own metric as ``score``, a classifier's ``tally``, and the ``counts`` for each query."""

    score: float
    tally: Tally | None
    counts: dict[CountQuery, Counts]


def score_ordinary(
    model: OrdinaryModel, batches: Iterable[tuple[Array, Array, Array | None]], queries: Collection[CountQuery]
) -> OrdinaryScores:
    """Score at least one batch of examples, targets and sample weights. The weights apply only to a loss.

    Raises:
        ValueError, RuntimeError: the runtime cannot run the file, or an output is not finite.
    """
    card = model.card
    counts = {query: Counts(query, np.zeros(query.size)) for query in queries}
    parts, tallies = [], list[Tally]()
    for x, y, w in batches:
        outputs = model.infer(x)
        if card.objects:
            parts.append(np.array(count_boxes(outputs, y, card.objects), np.float64))
        elif card.metric is Metric.LOSS:
            parts.append(imported_losses(card, outputs, x, y) * (1 if w is None else w))
        else:
            parts.append(score_examples(card, outputs, x, y))
        if card.classes:
            tallies = [total_of([*tallies, tally_batch(card, outputs, x, y)])]
        for query, total in counts.items():
            total.values[:] += count_predictions(query, card, outputs, x, y)
    scores = np.concatenate(parts)
    if not np.isfinite(scores).all():
        raise ValueError("the model's output is not finite")
    score = f1_score(scores) if card.objects else float(scores.mean())
    return OrdinaryScores(score, tallies[0] if tallies else None, counts)
