from __future__ import annotations

import os
from collections import Counter
from dataclasses import replace

import pytest
from fleetfed_testing.signed_fleet import SignedFleet
from hypothesis import given
from hypothesis import strategies as st

from fleetfed.shared.errors import RemoteProtocolError
from fleetfed.shared.wire.envelope import Digest, digest
from fleetfed.shared.wire.messages import Plan
from fleetfed.shared.wire.selection import (
    fraction_within_capacity,
    is_selected,
    narrow,
    site_fraction,
    site_limit,
    split_fraction,
    with_fraction,
)

devices = [f"d-{number:04}" for number in range(2000)]


@given(st.binary(min_size=32, max_size=32), st.text("abc", min_size=1), st.floats(0, 1), st.floats(0, 1))
def test_larger_fraction_selects_a_superset_of_devices(plan: bytes, device: str, a: float, b: float) -> None:
    low, high = sorted((a, b))
    assert not is_selected(Digest(plan), device, low) or is_selected(Digest(plan), device, high)


def test_fraction_one_selects_all_devices_and_zero_selects_none() -> None:
    plan = Digest(os.urandom(32))
    assert all(is_selected(plan, device, 1.0) for device in devices)
    assert not any(is_selected(plan, device, 0.0) for device in devices)


def test_selection_matches_the_fraction_and_is_independent_per_plan() -> None:
    first, second = ({d for d in devices if is_selected(Digest(bytes([n]) * 32), d, 0.3)} for n in (1, 2))
    for drawn in (first, second):
        assert 500 < len(drawn) < 700  # 600 expected, five standard deviations are 102
    assert 100 < len(first & second) < 260  # independent draws share 180


def crowded(number: int, **quorum: int) -> tuple[Plan, Digest]:
    plan, _ = SignedFleet().plan(1)
    return replace(plan, quorum=replace(plan.quorum, **quorum)), digest(b"%d" % number)


@pytest.mark.long_cases
@pytest.mark.parametrize(("devices", "minimum", "selected"), [(20, 1, 20), (21, 1, 18), (500, 1, 18), (500, 20, 20)])
def test_gateway_selects_devices_up_to_the_cohort_cap(devices: int, minimum: int, selected: int) -> None:
    names, ever = [f"d-{number}" for number in range(devices)], set[str]()
    for number in range(10):
        plan, plan_hash = crowded(number, cohort_cap=20, minimum=minimum)
        fraction = fraction_within_capacity(plan, plan_hash, devices=names, others=0)
        chosen = {name for name in names if is_selected(plan_hash, name, fraction)}
        assert len(chosen) == selected
        ever |= chosen
    assert len(ever) >= min(devices, 100), "others in each round"


@pytest.mark.long
def test_selection_of_unlisted_devices_keeps_a_margin_below_the_cohort_cap() -> None:
    for number in range(10):
        plan, plan_hash = crowded(number, cohort_cap=1000)
        fraction = fraction_within_capacity(plan, plan_hash, devices=[], others=3000)
        assert 800 < sum(is_selected(plan_hash, f"d-{each}", fraction) for each in range(3000)) <= 1000


def test_fraction_prefix_can_only_reduce_the_plan_selection() -> None:
    assert split_fraction(with_fraction(with_fraction(b"plan", 0.5, 1), 0.25, 0)) == (b"plan", 0.25, 0)
    plan = narrow(crowded(0)[0], 0.25)
    assert narrow(plan, 0.5).eligibility.fraction == 0.25
    for bad in (
        b"FFN1",
        *(with_fraction(b"plan", *each) for each in ((0, 1), (1.5, 1), (1, -1), (1, 1.5), (1, float("nan")))),
    ):
        with pytest.raises(RemoteProtocolError, match="malformed"):
            split_fraction(bad)


@pytest.mark.long_cases
@pytest.mark.parametrize(("size", "owners"), [(5, 1), (12, 1), (12, 2), (40, 1)])
def test_site_gets_a_cohort_or_nobody_and_each_device_keeps_its_probability(size: int, owners: int) -> None:
    fleet, counts = SignedFleet(), Counter[str]()
    plan, _ = fleet.plan(1, fraction=0.2, secure=fleet.secure(minimum_cohort=5, minimum_owners=owners))
    site = dict.fromkeys(devices[:size], "large") | {devices[0]: "small"}
    for number in range(1000):
        drawn = digest(b"%d" % number)
        fraction = site_fraction(plan, drawn, "north", ready={}, others=site)
        assert fraction <= site_limit(plan, drawn, "north")
        chosen = [name for name in site if is_selected(drawn, name, fraction)]
        assert not chosen or (len(chosen) >= 5 and len({site[name] for name in chosen}) >= owners)
        counts.update(chosen)
    # The only device of the second owner is in every cohort.
    assert all(150 < counts[name] < 250 for name in devices[owners - 1 : size])
