"""Rules are registered by operation type and direction."""

from __future__ import annotations

from typing import Any

import pytest
from fleetfed_testing.gradient_cases import MARKS

from fleetfed.models.builder.rules import table

pytestmark = MARKS


def test_a_rule_is_registered_for_each_type_in_one_direction(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(table, "BACKWARD_RULES", {})
    monkeypatch.setattr(table, "FORWARD_RULES", {})

    @table.backward("Cube", "CubeV2")
    def gradient(node: Any, flow: Any) -> Any:
        return flow

    @table.forward("Cube")
    def cube(node: Any) -> Any:
        return node[0]

    assert ({"Cube": gradient, "CubeV2": gradient}, {"Cube": cube}) == (table.BACKWARD_RULES, table.FORWARD_RULES)


def test_a_rule_may_return_one_result_or_several() -> None:
    assert [table.as_list(each) for each in (1, None, (1, None), [1, 2])] == [[1], [None], [1, None], [1, 2]]
