"""Covers which cosignature of its gateway a device accepts for a plan."""

from dataclasses import replace

import pytest
from fleetfed_testing.device_driver import hash_of, signed

from fleetfed.device.round.cosignatures import Cosignatures
from fleetfed.device.round.events import CosignArrived

COSIGN = CosignArrived(round=1, plan=hash_of(1), seal_key=b"key", expires=100)


def test_a_repeated_cosignature_is_valid_until_it_expires() -> None:
    cosignatures = Cosignatures()
    assert cosignatures.add(COSIGN, current=1)
    assert cosignatures.add(COSIGN, current=1)
    assert cosignatures.find(signed(1), 100) == COSIGN
    assert cosignatures.find(signed(1), 101) is None
    assert not cosignatures.has_conflict(1, hash_of(1))


@pytest.mark.parametrize("other", [replace(COSIGN, plan=hash_of(2)), replace(COSIGN, seal_key=b"another")])
def test_a_contradiction_voids_the_round_for_good(other: CosignArrived) -> None:
    cosignatures = Cosignatures()
    cosignatures.add(COSIGN, current=1)
    assert not cosignatures.add(other, current=1)
    assert not cosignatures.add(COSIGN, current=1)
    assert cosignatures.find(signed(1), 0) is None
    assert cosignatures.has_conflict(1, hash_of(1))


def test_later_rounds_do_not_displace_the_current_one() -> None:
    cosignatures = Cosignatures()
    for round_ in (1, 2, 3):
        cosignatures.add(replace(COSIGN, round=round_, plan=hash_of(round_)), current=1)
    assert [cosignatures.find(signed(round_), 0) is not None for round_ in (1, 2, 3)] == [True, False, True]
