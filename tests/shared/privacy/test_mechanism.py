"""What a plan's privacy means for lanes, meta words and noise."""

from __future__ import annotations

import math
from typing import Any

import numpy as np
import pytest
from fleetfed_testing.plans import flat_plan
from hypothesis import given, settings
from hypothesis import strategies as st

from fleetfed.shared.aggregate.accumulator import (
    Accumulator,
    PartialSum,
    Ring,
    RingNoise,
    check_partial,
    check_range,
    decode_words,
    encode_words,
)
from fleetfed.shared.aggregate.lanes import choose_lane_bits
from fleetfed.shared.aggregate.meta import private_meta
from fleetfed.shared.errors import LocalProtocolError, RejectReason, RemoteProtocolError
from fleetfed.shared.privacy.mechanism import (
    add_device_noise,
    add_gateway_noise,
    device_sigma,
    gaussian,
    key_for,
    ring_noise,
)
from fleetfed.shared.round_scheme import derive_scheme
from fleetfed.shared.wire.masking import SecureAggregation
from fleetfed.shared.wire.messages import Mode, Plan, Quantization, Quorum, Robust
from fleetfed.shared.wire.privacy import Mechanism, Privacy

SIZES = (700, 300)
SECRET = b"k" * 32
SECURE = SecureAggregation(seal_key=bytes(32), minimum_cohort=10)


def privacy(mechanism: Mechanism = Mechanism.COORDINATOR, **given: Any) -> Privacy:
    defaults: dict[str, Any] = {
        "clip": 300.0,
        "noise_multiplier": 1.0,
        "max_participations": 10,
        "epsilon": 40.0,
        "delta": 1e-6,
        "honest": 8 if mechanism is Mechanism.DEVICES else 0,
    }
    return Privacy(mechanism=mechanism, **(defaults | given))


def plan_of(private: Privacy, *, cohort: int = 50, **given: Any) -> Plan:
    noise = ring_noise(private)
    assert noise is not None
    secure = SECURE if private.mechanism in (Mechanism.DEVICES, Mechanism.GATEWAYS) else None
    defaults: dict[str, Any] = {
        "quantization": Quantization(
            bits=8,
            lane_bits=choose_lane_bits(8, cohort, noise=noise.slack(cohort)),
            clips=(1.0, 1.0),
            weight_cap=1,
        ),
        "quorum": Quorum(cohort_cap=cohort),
        "mode": Mode.PLAIN if secure is None else Mode.SECURE,
        "secure": secure,
        "privacy": private,
    }
    return flat_plan(
        round=1,
        model_version=1,
        model_sha256=bytes(32),
        dimension=sum(SIZES),
        opened=1,
        deadline=2,
        expires=3,
        nonce=bytes(16),
        **(defaults | given),
    )


def ring_of(private: Privacy, cohort: int = 50) -> Ring:
    return derive_scheme(plan_of(private, cohort=cohort), SIZES).ring


@pytest.mark.parametrize("mechanism", list(Mechanism))
@pytest.mark.parametrize("cohort", [10, 50, 1000])
def test_lane_capacity_covers_the_cohort_and_its_noise(mechanism: Mechanism, cohort: int) -> None:
    ring = ring_of(privacy(mechanism, sums=4), cohort)
    assert ring.capacity >= cohort
    assert ring.limit(ring.capacity) <= ring.layout.lane_max < ring.limit(ring.capacity + 1)
    if mechanism is Mechanism.COORDINATOR:
        # The coordinator adds its noise to decoded integers: nothing that travels is wider.
        assert ring.limit(cohort) == cohort * 127
        assert ring.own_limit == 127
    else:
        assert ring.limit(cohort) > cohort * 127


def test_device_value_limit_excludes_the_headroom_for_gateway_noise() -> None:
    ring = ring_of(privacy(Mechanism.GATEWAYS))
    assert ring.own_limit == 127 < ring.limit(1)


@pytest.mark.long
@given(seed=st.integers(0, 2**32), devices=st.integers(1, 20), sites=st.integers(1, 4))
@settings(max_examples=25, deadline=None)
def test_noised_sums_pass_every_check_and_hold_sum_plus_noise(seed: int, devices: int, sites: int) -> None:
    private = privacy(Mechanism.GATEWAYS, sums=4)
    ring = ring_of(private, cohort=80)
    rng = np.random.default_rng(seed)
    top = Accumulator(ring, capacity=80)
    exact = np.zeros(1000, dtype=np.int64)
    for _ in range(sites):
        leaf = Accumulator(ring, capacity=80)
        for _ in range(devices):
            values = rng.integers(-127, 128, 1000)
            exact += values
            leaf.accumulate(values, private_meta())
        noised = add_gateway_noise(leaf.report(), rng.bytes(32))
        top.merge(decode_words(encode_words(noised), ring, count=devices))
    total = top.report()
    meta = check_partial(total)
    assert meta.count == meta.weight == devices * sites
    assert meta.training_loss is None
    difference = total.values() - exact
    sigma = 300.0 * math.sqrt(sites)
    assert difference.std() == pytest.approx(sigma, rel=0.2)
    assert np.abs(difference).max() < 8 * sigma


def test_gateway_noise_has_the_same_scale_for_masked_and_plain_sums() -> None:
    private = privacy(Mechanism.GATEWAYS)
    ring = ring_of(private)
    mask = np.random.default_rng(1).integers(0, 2**64, ring.layout.n_words, dtype=np.uint64)
    words = ring.layout.pack(np.full(1000, 5, dtype=np.int64), private_meta())
    plain = add_gateway_noise(PartialSum(ring, words, 1), SECRET)
    masked = add_gateway_noise(PartialSum(ring, words + mask, 1), SECRET)
    for noised in (plain.words, masked.words - mask):
        assert ring.layout.unpack(noised)[0].std() == pytest.approx(300, rel=0.1)
    # Another sum, and other noise.
    assert not np.array_equal(masked.words - mask, plain.words)


def test_gateway_noise_is_deterministic_per_sum_and_secret() -> None:
    ring = ring_of(privacy(Mechanism.GATEWAYS))
    words = ring.layout.pack(np.full(1000, 5, dtype=np.int64), private_meta())

    def noise_on(words: Any, count: int, secret: bytes) -> Any:
        noised = add_gateway_noise(PartialSum(ring, words, count), secret).words
        return ring.layout.unpack(noised)[0] - ring.layout.unpack(words)[0]

    first = noise_on(words, 1, SECRET)
    assert np.array_equal(first, noise_on(words.copy(), 1, SECRET))
    other = words.copy()
    other[0] += np.uint64(1)
    for changed in (noise_on(other, 1, SECRET), noise_on(words, 2, SECRET), noise_on(words, 1, b"t" * 32)):
        assert np.count_nonzero(first != changed) > 900
    with pytest.raises(LocalProtocolError, match="noise key is missing"):
        noise_on(words, 1, b"")


@pytest.mark.parametrize("lane_bits", [8, 16, 64])
def test_gateway_output_depends_only_on_the_noised_sum(lane_bits: int) -> None:
    """Also where the noise exceeds its lane: only so is the wrapped sum as private as the sum."""
    released = 300.0
    ring = Ring.of(SIZES, bits=6, lane_bits=lane_bits, weight_cap=1, noise=RingNoise(reveal_std=released))
    sums = np.random.default_rng(2).integers(-100, 100, sum(SIZES))
    meta = private_meta(7)
    exact = PartialSum(ring, ring.layout.pack(sums, meta), 7)
    noised = add_gateway_noise(exact, SECRET)
    drawn = gaussian(sum(SIZES), released, key_for(SECRET, (7).to_bytes(8, "little"), exact.words.tobytes()))
    assert np.array_equal(noised.words, ring.layout.pack(sums + drawn, meta, wrap=True))
    # The same noised sum made of another sum and other noise has the same words.
    shift = np.random.default_rng(3).integers(-(2**20), 2**20, sum(SIZES))
    assert np.array_equal(
        ring.layout.pack(sums - shift, meta, wrap=True) + ring.layout.pack(drawn + shift, private_meta(0), wrap=True),
        noised.words,
    )


def test_noise_shares_that_overflow_their_lanes_sum_correctly_in_the_ring() -> None:
    private = privacy(Mechanism.DEVICES)
    ring = Ring.of(SIZES, bits=6, lane_bits=8, weight_cap=1, noise=ring_noise(private))
    words, total = ring.layout.zeros(), np.zeros(sum(SIZES), dtype=np.int64)
    for i in range(8):
        values = add_device_noise(np.full(sum(SIZES), i, dtype=np.int16), private, bytes([i] * 32))
        total += values
        words += ring.layout.pack(values, private_meta(), wrap=True)
    assert np.abs(total).max() > ring.layout.lane_max
    assert np.array_equal(words, ring.layout.pack(total, private_meta(8), wrap=True))


def test_device_noise_shares_sum_to_the_target_standard_deviation() -> None:
    private = privacy(Mechanism.DEVICES)
    assert device_sigma(private) == pytest.approx(300 / math.sqrt(8))
    ring = ring_of(private)
    total = Accumulator(ring, capacity=50)
    for i in range(8):
        values = add_device_noise(np.zeros(1000, dtype=np.int16), private, bytes([i] * 32))
        check_range(values, ring.own_limit)
        words = ring.layout.pack(values, private_meta())
        total.merge(PartialSum(ring, words, 1))
    summed = total.report()
    assert summed.values().std() == pytest.approx(300, rel=0.1)
    assert check_partial(summed).count == 8


def test_a_dp_sum_with_a_wrong_count_is_rejected() -> None:
    meta = ring_of(privacy()).meta
    assert meta.decode(private_meta(), count=1).count == 1
    with pytest.raises(RemoteProtocolError, match="the contribution count in the sum"):
        meta.decode(private_meta(2), count=1)


@pytest.mark.parametrize(
    ("change", "says"),
    [
        ({"quantization": Quantization(bits=8, lane_bits=32, clips=(1.0, 1.0), weight_cap=2)}, "uniform"),
        ({"robust": Robust.MEDIAN}, "other devices' updates"),
        ({"privacy": privacy(clip=5.0)}, "rounding error"),
        ({"privacy": privacy(noise_multiplier=0.01)}, "supported range"),
        ({"privacy": privacy(clip=1e12, noise_multiplier=1e4)}, "supported range"),
        ({"privacy": privacy(epsilon=8.0)}, "does not achieve"),
        ({"privacy": privacy(Mechanism.DEVICES)}, "only in secure mode"),
        ({"privacy": privacy(Mechanism.GATEWAYS)}, "only in secure mode"),
        ({"privacy": privacy(Mechanism.DEVICES, honest=11), "mode": Mode.SECURE, "secure": SECURE}, "honest"),
        ({"privacy": privacy(Mechanism.DEVICES, honest=1), "mode": Mode.SECURE, "secure": SECURE}, "honest"),
        (
            {"privacy": privacy(Mechanism.GATEWAYS, clip=30_000.0), "mode": Mode.SECURE, "secure": SECURE},
            "cohort",
        ),
    ],
)
def test_inconsistent_dp_plan_is_rejected(change: dict[str, Any], says: str) -> None:
    with pytest.raises(RemoteProtocolError, match=says) as caught:
        derive_scheme(plan_of(privacy(), **change), SIZES)
    assert caught.value.reason is RejectReason.WRONG_SHAPE
