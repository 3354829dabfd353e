"""Convolutions whose channels or strides are large enough for the folded matrix product."""

from __future__ import annotations

from typing import Any

from fleetfed_testing.gradient_cases import MARKS, Case, cases, check, tf

pytestmark = MARKS


def conv(*options: Any) -> Any:
    return lambda x, kernel: tf.nn.conv2d(x, kernel, *options)


CASES = [
    Case("Conv2D", conv(1, "VALID"), (2, 7, 8, 8), (3, 2, 8, 9)),
    Case("Conv2D", conv(1, "SAME"), (2, 5, 6, 9), (3, 4, 9, 8)),
    Case("Conv2D", conv(1, "SAME"), (2, 1, 9, 8), (1, 3, 8, 8)),
    Case("Conv2D", conv(2, "SAME"), (2, 7, 8, 8), (3, 3, 8, 9)),
    Case("Conv2D", conv((2, 3), "VALID"), (2, 10, 12, 3), (3, 5, 3, 8)),
    Case("Conv2D", conv((1, 2), "SAME"), (2, 1, 9, 8), (1, 3, 8, 8)),
    Case("Conv2D", conv(1, "SAME"), (2, 7, 8, 8), (3, 2, 8, 1)),
    Case("Conv2D", conv(1, "VALID"), (2, 7, 8, 9), (3, 4, 9, 5)),
    Case("Conv2D", conv((2, 3), "VALID"), (2, 10, 12, 8), (3, 2, 8, 9)),
]


@cases(*CASES)
def test_gather_rule_values_and_gradients_match_tensorflow(case: Case) -> None:
    check(case)
