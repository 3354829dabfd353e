"""The labels that a gateway passes on in its device list."""

from __future__ import annotations

from fleetfed.shared.wire.devices import MAX_LABEL_CHARACTERS_PER_DEVICE, truncate_labels


def test_labels_are_truncated_in_name_order_at_the_size_limit() -> None:
    fitting = {"b": "x" * (MAX_LABEL_CHARACTERS_PER_DEVICE - 3), "a": "1"}
    assert truncate_labels({"c": "", **fitting}) == fitting
    assert truncate_labels({"c": "", "b": "x" * MAX_LABEL_CHARACTERS_PER_DEVICE, "a": "1"}) == {"a": "1"}
