"""Equal tables and vectors are written once, and the file reads the same."""

from __future__ import annotations

from typing import Any

import numpy as np
from fleetfed_testing.small_graphs import append, graph_of

from fleetfed.models.assembly.encoding import as_hashable, encode
from fleetfed.models.export import graph


def chain() -> Any:
    """Return a parsed file whose tensors are equal but for two."""
    made, y = graph_of(3), 0
    for _ in range(50):
        y = append(made, graph.Operator.ADD, y, y, shape=(3,), options="Add")
    made.body.tensors[7].shape = [4]
    made.body.tensors[9].name = b"named"
    return graph.parse(graph.encode(made.model))


def test_encoded_file_is_equivalent_to_and_smaller_than_the_standard_encoding() -> None:
    shared, usual = encode(chain()), graph.encode(chain())
    assert graph.encode(graph.parse(shared)) == usual
    assert len(shared) < 0.9 * len(usual)


def test_plain_form_distinguishes_objects_with_a_nested_difference() -> None:
    first, second = chain(), chain()
    assert as_hashable(first) == as_hashable(second)
    second.subgraphs[0].tensors[1].shape = np.array([5], np.int32)
    assert as_hashable(first) != as_hashable(second)
