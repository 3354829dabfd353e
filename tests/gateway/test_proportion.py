"""Covers gateway/modes/plain.py: updates that are far longer than the others of their site are found."""

from __future__ import annotations

import math

import numpy as np
import pytest
from fleetfed_testing.gateway_harness import GatewayHarness
from fleetfed_testing.signed_fleet import SignedFleet
from hypothesis import given
from hypothesis import strategies as st

from fleetfed.gateway.events import UpdateNorm
from fleetfed.gateway.modes.plain import find_outlying_norms, measure_norm
from fleetfed.shared.aggregate.meta import MetaSum
from fleetfed.shared.errors import RejectReason
from fleetfed.shared.trust.policy import UNRESTRICTED_POLICY

SIZES = (60, 40)


@pytest.fixture
def fleet() -> SignedFleet:
    return SignedFleet(policy=UNRESTRICTED_POLICY, sizes=SIZES)


def site(**fills: float) -> dict[str, UpdateNorm]:
    return {device: UpdateNorm(relative_norm=each, weight=100) for device, each in fills.items()}


def test_update_with_a_disproportionate_norm_is_an_outlier() -> None:
    found = find_outlying_norms(site(a=0.06, b=0.07, c=6.0))
    assert found == {"c": pytest.approx(6.0 / 0.07)}


def test_large_update_is_an_outlier_in_a_pair_but_not_alone() -> None:
    assert find_outlying_norms(site(a=0.06, b=6.0)).keys() == {"b"}
    assert not find_outlying_norms(site(b=6.0))


def test_device_with_ten_times_the_examples_may_send_a_larger_update() -> None:
    lengths = site(a=0.06, b=0.07) | {"much": UpdateNorm(relative_norm=2.0, weight=1000)}
    assert not find_outlying_norms(lengths)


def test_normal_update_is_not_an_outlier_among_near_zero_updates() -> None:
    assert not find_outlying_norms(site(a=0.001, b=0.001, c=0.07))


def test_uniformly_large_updates_are_not_outliers() -> None:
    assert not find_outlying_norms(site(a=40.0, b=70.0, c=90.0))


@pytest.mark.long
@given(st.lists(st.floats(0, 1e6), max_size=12))
def test_at_most_half_of_the_updates_are_outliers(fills: list[float]) -> None:
    found = find_outlying_norms(site(**{f"d{number}": each for number, each in enumerate(fills)}))
    assert 2 * len(found) <= len(fills)


@pytest.mark.parametrize(("told", "fills"), [(-20.0, 1.0), (0.0, 10.0)])
def test_update_norm_is_the_larger_of_the_measured_and_reported_values(told: float, fills: float) -> None:
    """Clipped values hide how far a delta went; a liar may say less than its values show."""
    meta = MetaSum(
        count=1,
        weight=7,
        examples=7,
        training_loss=0.0,
        holdout_examples=0,
        holdout_score=None,
        holdout_loss=None,
        clipped=(1.0, 1.0),
        log2_rms=(told, told),
    )
    length = measure_norm(np.full(100, 7, dtype=np.int8), meta, limit=7, sizes=SIZES, clips=(0.1, 0.1))
    assert math.isclose(length.relative_norm, fills, rel_tol=1e-6)
    assert length.weight == 7


async def test_plain_round_rejects_a_disproportionate_update_by_default(gateway: GatewayHarness) -> None:
    rng = np.random.default_rng(7)
    matrix = rng.integers(-9, 10, (5, sum(SIZES))).astype(np.int8)
    matrix[3] = 127
    names = [f"d-{number:02d}" for number in range(5)]
    gateway.present(*names)
    plan, hash = gateway.open_round()
    for name, row in zip(names, matrix, strict=True):
        gateway.update(name, gateway.fleet.update(name, plan, hash, body=gateway.fleet.body(row)))
    await gateway.quiet()
    gateway.timer(120_000)
    await gateway.quiet()
    _, proposal = gateway.proposals()[-1]
    assert len(proposal.headers) == 4
    assert proposal.rejected == {RejectReason.OUTLIER: 1}
    assert "d-03" in proposal.outliers
