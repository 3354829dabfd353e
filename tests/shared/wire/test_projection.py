"""The size of a projected update."""

from __future__ import annotations

from fleetfed.shared.wire.projection import Factor, Projection


def test_the_dimension_includes_the_tensors_that_are_sent_in_full() -> None:
    projection = Projection(seed=bytes(16), factors=(Factor(tensor=0, rows=100, rank=2),), sizes=(20, 10))
    assert projection.dimension == 30
