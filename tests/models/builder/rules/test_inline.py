"""A called function is replayed in place of its call."""

from __future__ import annotations

from typing import Any

import numpy as np
from fleetfed_testing.gradient_cases import MARKS, Case, check, replayed, tf

pytestmark = MARKS


def calling(function: Any, *inputs: Any) -> Case:
    specs = [tf.TensorSpec.from_tensor(tf.constant(each)) for each in Case("", function, *inputs).inputs]
    return Case("PartitionedCall", tf.function(function, autograph=False).get_concrete_function(*specs), *inputs)


def test_no_call_remains_after_nested_functions_are_inlined() -> None:
    inner = tf.function(tf.sin, autograph=False)
    case = calling(lambda x: inner(x) * x, (3, 4))
    check(case)
    assert not [each for each in replayed(case)[0].graph.get_operations() if "Call" in each.type]


def test_an_unused_input_gets_zeros_and_an_integer_input_gets_no_gradient() -> None:
    function, inputs = replayed(calling(lambda x, _, n: x * tf.cast(n, tf.float32), (3,), (2,), np.int32(2)))
    found = function(**{name: tf.constant(value) for name, value in inputs.items()})
    assert set(found) == {"y0", "g0", "g1"}
    assert found["g1"].numpy().tolist() == [0, 0]
