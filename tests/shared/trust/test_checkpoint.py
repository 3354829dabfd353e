"""When a member may forget the lowest version of the targets that it accepts."""

from __future__ import annotations

import pytest

from fleetfed.shared.trust.checkpoint import TargetsFloor


@pytest.mark.parametrize(
    ("targets_keys", "holds"),
    [({"b", "new"}, True), ({"c", "d", "new"}, True), ({"d", "new"}, False)],
    ids=["one signer remains", "two other keys remain", "one other key remains"],
)
def test_floor_holds_until_its_signers_are_replaced_and_too_few_old_keys_remain(
    targets_keys: set[str], holds: bool
) -> None:
    floor = TargetsFloor(version=5, keys=("a", "b", "c", "d"), signers=("a", "b"), threshold=2)
    assert floor.holds_under(targets_keys) is holds
