from __future__ import annotations

from typing import Any

import numpy as np
from fleetfed_testing.gradient_cases import MARKS, Case, cases, check, tf, without_case

from fleetfed.models.builder.rules import calls

pytestmark = MARKS


def product(x: Any, y: Any) -> Any:
    return x * y


def either(choose: Any) -> Any:
    """A condition of the data, with a branch that leaves out one input."""
    return lambda x, y: choose(tf.reduce_sum(x) > 0.0, lambda: x * y, lambda: tf.sin(x))


def doubled(count: Any) -> Any:
    """As often as the data says, in a loop that no gradient passes."""
    return tf.while_loop(lambda left, _: left > 0, lambda left, x: (left - 1, x * 2), (count, 3))[1]


FUNCTION = tf.function(product, autograph=False).get_concrete_function(*[tf.TensorSpec((3, 4))] * 2)
CASES = [
    Case("PartitionedCall", FUNCTION, (3, 4), (3, 4)),
    Case("StatelessIf", either(tf.cond), (3, 4), (3, 4)),
    Case("StatelessIf", lambda x, y: either(tf.cond)(-x, y), (3, 4), (3, 4)),
    Case("StatelessWhile", lambda x, count: x * tf.cast(doubled(count), tf.float32), (3, 4), np.int32(5)),
]


@cases(*CASES)
def test_call_rule_values_and_gradients_match_tensorflow(case: Case) -> None:
    check(case)


def test_every_rule_has_a_case() -> None:
    """The other names are the same operations with side effects, which a model's branches and loops do not have."""
    assert without_case(calls, CASES) == {"If", "StatefulPartitionedCall", "While"}
