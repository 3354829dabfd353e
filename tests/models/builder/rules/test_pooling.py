from __future__ import annotations

from itertools import product

from fleetfed_testing.gradient_cases import MARKS, Case, cases, check, tf, without_case

from fleetfed.models.builder.rules import pooling

pytestmark = MARKS
CASES = [
    Case(operation, lambda x, k=kind, w=window, p=padding: k(x, *w, p), (2, 9, 10, 3))
    for operation, kind in (("AvgPool", tf.nn.avg_pool2d), ("MaxPool", tf.nn.max_pool2d))
    for window, padding in product(((2, 2), (3, 2), ((2, 3), (3, 1)), (2, 3)), ("VALID", "SAME"))
]


@cases(*CASES)
def test_pooling_rule_values_and_gradients_match_tensorflow(case: Case) -> None:
    check(case)


def test_every_rule_has_a_case() -> None:
    assert not without_case(pooling, CASES)
