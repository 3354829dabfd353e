"""A graph that is rebuilt from a function's definition computes the same values."""

from __future__ import annotations

from typing import Any

from fleetfed_testing.gradient_cases import MARKS, tf

from fleetfed.models.builder.functions import definitions, rebuild

pytestmark = MARKS


def rebuilt(function: Any, *inputs: list[float]) -> list[list[float]]:
    """Call a function from a graph, rebuild it from that graph and run it."""
    specs = [tf.TensorSpec((len(each),)) for each in inputs]
    called = tf.function(function, autograph=False).get_concrete_function(*specs)
    caller = tf.function(lambda *x: called(*x), autograph=False).get_concrete_function(*specs)
    graph, feeds, outputs = rebuild(tf.compat.as_str(called.name), definitions(caller.graph))
    assert [feed.shape for feed in feeds] == [spec.shape for spec in specs]
    with tf.compat.v1.Session(graph=graph) as session:
        return [each.tolist() for each in session.run(outputs, dict(zip(feeds, inputs, strict=True)))]


def test_inputs_and_outputs_keep_their_order() -> None:
    assert rebuilt(lambda x, y: (x - y, y), [5.0, 7.0], [1.0]) == [[4.0, 6.0], [1.0]]


def test_each_output_of_an_operation_stays_distinct() -> None:
    def function(x: Any) -> list[Any]:
        return [tf.split(x, 2)[1], tf.math.top_k(x, 2).indices, tf.identity_n([x, -x])[1]]

    assert rebuilt(function, [3.0, 9.0, 1.0, 4.0]) == [[1.0, 4.0], [1, 3], [-3.0, -9.0, -1.0, -4.0]]


def test_a_function_can_call_another() -> None:
    square = tf.function(lambda x: x * x, autograph=False)
    assert rebuilt(lambda x: square(x) + 1.0, [3.0]) == [[10.0]]
