from __future__ import annotations

import numpy as np
from fleetfed_testing.gradient_cases import MARKS, Case, cases, check, tf, without_case

from fleetfed.models.builder.rules import reductions

pytestmark = MARKS
LABELS = np.eye(4, dtype="f4")[[1, 3, 0]] * 0.9 + 0.025
CASES = [
    Case("Sum", lambda x: tf.reduce_sum(x, 1), (3, 4, 2)),
    Case("Sum", lambda x: tf.reduce_sum(x, (1, 3)), (3, 4, 2, 3, 2)),
    Case("Mean", lambda x: tf.reduce_mean(x, (0, 2), keepdims=True), (3, 4, 2)),
    Case("Cumsum", lambda x: tf.cumsum(x, 1), (3, 4, 2)),
    Case("Cumsum", lambda x: tf.cumsum(x, -1, exclusive=True, reverse=True), (3, 4, 2)),
    Case("Max", lambda x: tf.reduce_max(x, 1), (3, 4, 2)),
    Case("Min", lambda x: tf.reduce_min(x, -1, keepdims=True), (3, 4, 2)),
    Case("Softmax", tf.nn.softmax, (3, 4)),
    Case("LogSoftmax", tf.nn.log_softmax, (3, 4)),
    Case(
        "SparseSoftmaxCrossEntropyWithLogits",
        lambda x, y: tf.nn.sparse_softmax_cross_entropy_with_logits(y, x),
        (3, 4),
        np.array([1, 3, 0]),
    ),
    Case(
        "SoftmaxCrossEntropyWithLogits",
        lambda x: tf.nn.softmax_cross_entropy_with_logits(LABELS, x),
        (3, 4),
    ),
]


@cases(*CASES)
def test_reduction_rule_values_and_gradients_match_tensorflow(case: Case) -> None:
    check(case)


def test_every_rule_has_a_case() -> None:
    assert not without_case(reductions, CASES)
