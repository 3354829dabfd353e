from __future__ import annotations

from typing import Any

import numpy as np
from fleetfed_testing.gradient_cases import MARKS, Case, cases, check, tf, without_case

from fleetfed.models.builder.rules import indexing

pytestmark = MARKS
PLACES = np.array([[1, 1], [2, 0]])
TABLE = tf.lookup.StaticHashTable(tf.lookup.KeyValueTensorInitializer([2, 0], [5, 7], tf.int64, tf.int64), 9)


def count(*weights: Any, **options: Any) -> Any:
    return lambda places: tf.math.bincount(
        places, *weights, minlength=4, maxlength=4, axis=-1, dtype="float32", **options
    )


CASES = [
    Case("GatherV2", tf.gather, (6, 4), PLACES),
    Case("GatherV2", lambda x, places: tf.gather(x, places, axis=1), (5, 3, 4), PLACES),
    Case("GatherV2", lambda x, places: tf.gather(x, places, axis=-1, batch_dims=1), (2, 5, 3), PLACES),
    Case("GatherNd", tf.gather_nd, (3, 4, 5), PLACES),
    Case("ScatterNd", lambda updates, places: tf.scatter_nd(places, updates, (3, 4, 5)), (2, 5), PLACES),
    Case("UnsortedSegmentSum", lambda x: tf.math.unsorted_segment_sum(x, (0, 2, 0, 1), 3), (4, 5)),
    Case("TopKV2", lambda x: tf.math.top_k(x, 2)[0], (3, 5)),
    Case("LookupTableFindV2", lambda places: tf.cast(TABLE.lookup(places), tf.float32), PLACES),
    Case("DenseBincount", count(), PLACES),
    Case("DenseBincount", count(binary_output=True), PLACES),
    Case("DenseBincount", count([[0.5, 2.0], [1.0, 3.0]]), PLACES),
]


@cases(*CASES)
def test_indexing_rule_values_and_gradients_match_tensorflow(case: Case) -> None:
    check(case)


def test_every_rule_has_a_case() -> None:
    assert not without_case(indexing, CASES)
