"""Epsilon: the specification's tables to three digits, the traps of the library, and monotony."""

from __future__ import annotations

import importlib
import math
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from fleetfed.cloud_coordinator.coordinator.privacy import accounting
from fleetfed.cloud_coordinator.coordinator.privacy.accounting import Account, Segment, calibrate, epsilon
from fleetfed.shared.errors import ConfigError
from fleetfed.shared.privacy import cost as worth
from fleetfed.shared.privacy.clipping import rounded_norm
from fleetfed.shared.wire.privacy import Mechanism, Privacy

dpa = pytest.importorskip("dp_accounting")
pytestmark = [pytest.mark.slow, pytest.mark.smoke]
import mpmath  # noqa: E402
from dp_accounting import pld, rdp  # noqa: E402

ROOT = Path(__file__).parents[4]
DELTA = 1e-6
RELATION = dpa.NeighboringRelation.REPLACE_SPECIAL


def segment(mechanism: Mechanism = Mechanism.COORDINATOR, *, z: float = 5.0, times: int = 50, **given: Any) -> Segment:
    defaults: dict[str, Any] = {
        # So many levels that a discrete Gaussian is a continuous one to every digit shown.
        "clip": 1e6,
        "min_separation": 1,
        "honest": 0,
        "dimension": 2**20,
    }
    return Segment(
        mechanism=mechanism,
        noise_multiplier=z,
        max_participations=times,
        **(defaults | given),
    ).over(times)


def cost(*segments: Segment) -> float:
    return epsilon(segments, DELTA)


# --- The specification's numbers --------------------------------------------------------------------------------------


@pytest.mark.parametrize(("times", "expected"), [(1, 0.834), (4, 1.77), (16, 3.80), (50, 7.29), (200, 16.9)])
def test_epsilon_matches_reference_for_each_participation_count(times: int, expected: float) -> None:
    assert cost(segment(times=times)) == pytest.approx(expected, rel=4e-3)


def test_calibrated_noise_multiplier_matches_the_analytic_gaussian() -> None:
    assert calibrate(segment(times=200), 8.0, DELTA) == pytest.approx(9.234, abs=5e-4)
    assert dpa.get_sigma_gaussian(8, DELTA) * math.sqrt(200) == pytest.approx(9.2339, abs=1e-4)


@pytest.mark.parametrize(
    ("n", "times", "z", "lane", "inflation", "gaussian", "published", "skellam"),
    [
        (200, 50, 5, 12, 5.11, 7.29, 62.5, 64.63),
        (200, 50, 5, 14, 1.60, 7.29, 13.6, 13.66),
        (200, 50, 5, 16, 1.048, 7.29, 8.20, 8.250),
        (200, 50, 5, 21, 1.0001, 7.29, 7.77, 7.829),
        (200, 100, 10, 16, 1.18, 4.89, 6.30, 6.310),
        (200, 100, 10, 21, 1.0002, 4.89, 5.22, 5.224),
        (800, 50, 5, 16, 1.049, 7.29, 8.21, 8.259),
    ],
)
def test_skellam_epsilon_matches_the_lane_width_table(
    n: int, times: int, z: float, lane: int, inflation: float, gaussian: float, published: float, skellam: float
) -> None:
    """The table's own numbers take orders in between, for which the theorem is not stated."""
    dimension = 2**20
    # The clip in levels that fits the lane with four standard deviations to spare.
    norm = math.sqrt(((2**lane / 8) ** 2 - n / 4) / (n**2 / dimension + z**2))
    clip = rounded_norm(norm, dimension)
    assert clip / norm == pytest.approx(inflation, rel=4e-3)
    assert cost(segment(z=z, times=times)) == pytest.approx(gaussian, rel=2e-3)
    noisy = segment(Mechanism.DEVICES, z=z * norm / clip, times=times, clip=clip, honest=n)
    assert cost(noisy) == pytest.approx(skellam, rel=1e-3)
    assert published * (1 - 1e-3) <= cost(noisy) < published * 1.04


# --- Against the library ----------------------------------------------------------------------------------------------


def test_gaussian_epsilon_matches_pld_and_is_below_rdp() -> None:
    event = dpa.SelfComposedDpEvent(dpa.GaussianDpEvent(5.0), 50)
    exact = pld.PLDAccountant(neighboring_relation=RELATION).compose(event).get_epsilon(DELTA)
    renyi = rdp.RdpAccountant(neighboring_relation=RELATION).compose(event).get_epsilon(DELTA)
    assert cost(segment()) == pytest.approx(exact, rel=1e-3)
    assert renyi == pytest.approx(7.766, abs=1e-3)
    assert cost(segment()) < renyi


def test_neighboring_relation_affects_pld_but_not_rdp_accountant() -> None:
    """Why the relation is fixed in one place, and accountants are never mixed."""

    def of(accountant: Any, relation: Any) -> float:
        return float(accountant(neighboring_relation=relation).compose(dpa.GaussianDpEvent(2.0)).get_epsilon(DELTA))

    relations = dpa.NeighboringRelation
    assert of(rdp.RdpAccountant, relations.REPLACE_ONE) == of(rdp.RdpAccountant, RELATION)
    assert of(rdp.RdpAccountant, RELATION) == pytest.approx(2.419, abs=1e-3)
    assert of(pld.PLDAccountant, RELATION) == pytest.approx(2.254, abs=1e-3)
    assert of(pld.PLDAccountant, relations.REPLACE_ONE) == pytest.approx(4.887, abs=1e-3)


def test_only_the_rdp_accountant_supports_zcdp_events() -> None:
    event = dpa.ZCDpEvent(rho=0.01, xi=0.0)
    assert rdp.RdpAccountant(neighboring_relation=RELATION).supports(event)
    assert not pld.PLDAccountant(neighboring_relation=RELATION).supports(event)
    assert not rdp.RdpAccountant(neighboring_relation=RELATION).supports(dpa.PoissonSampledDpEvent(0.1, event))


def test_unsupported_dp_event_raises_config_error(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(accounting, "_skellam_events", lambda *_: (dpa.UnsupportedDpEvent(), dpa.UnsupportedDpEvent()))
    with pytest.raises(ConfigError, match="does not support"):
        cost(segment(Mechanism.DEVICES))


def test_missing_dp_accounting_error_names_the_privacy_extra(monkeypatch: pytest.MonkeyPatch) -> None:
    def missing(name: str) -> Any:
        raise ImportError(name)

    monkeypatch.setattr(importlib, "import_module", missing)
    with pytest.raises(ConfigError, match=r"fleetfed\[privacy\]"):
        cost(segment())
    assert epsilon((), DELTA) == 0.0


def test_skellam_accounting_uses_only_integer_renyi_orders(monkeypatch: pytest.MonkeyPatch) -> None:
    """Agarwal et al. 2021, theorem 3.5, is stated for integers; the library's own orders begin at 1.1."""
    asked: list[Any] = []
    real = rdp.RdpAccountant

    def accountant(orders: Any, relation: Any) -> Any:
        asked.extend(orders)
        return real(orders, relation)

    monkeypatch.setattr(rdp, "RdpAccountant", accountant)
    cost(segment(Mechanism.DEVICES))
    assert asked
    assert all(isinstance(order, int) and order >= 2 for order in asked)


@pytest.mark.parametrize("variance", [16, 256])
@pytest.mark.parametrize("shift", [1, 3])
def test_the_theorem_on_skellam_noise_bounds_the_exact_divergence(variance: int, shift: int) -> None:
    """In one dimension, where the divergence can be summed up term by term."""
    reach = 40 * math.isqrt(variance) + 100
    with mpmath.workdps(40):
        chances = [mpmath.besseli(abs(k), variance) for k in range(-reach, reach + 1)]
        total = mpmath.fsum(chances)
        for order in (2, 3, 8, 20):
            terms = (a**order * b ** (1 - order) for a, b in zip(chances[:-shift], chances[shift:], strict=True))
            exact = float(mpmath.log(mpmath.fsum(terms) / total) / (order - 1))
            for event in accounting._skellam_events(float(shift), 1, float(variance)):
                assert exact <= event.rho * order + event.xi


@given(
    z=st.floats(0.3, 50),
    times=st.integers(1, 300),
    clip=st.floats(20, 1e5),
    delta=st.sampled_from([1e-5, 1e-6, 1e-10]),
    mechanism=st.sampled_from(Mechanism),
)
@settings(max_examples=60, deadline=None)
def test_device_accepts_accountant_epsilon_and_rejects_a_lower_one(
    z: float, times: int, clip: float, delta: float, mechanism: Mechanism
) -> None:
    """They have no accountant; `cost.check_promise` must come to the same numbers."""
    found = segment(mechanism, z=z, times=times, clip=clip, dimension=1000, min_separation=3)
    said = epsilon((found.full(),), delta)
    private = Privacy(
        mechanism=mechanism,
        clip=clip,
        noise_multiplier=z,
        max_participations=times,
        min_separation=3,
        honest=8,
        epsilon=said,
        delta=delta,
    )
    worth.check_promise(private, 1000)
    if said < 5000:
        with pytest.raises(ValueError, match="does not achieve"):
            worth.check_promise(replace(private, epsilon=said * 0.995 - 1e-5 if said > 1e-2 else 0.0), 1000)


def test_device_cost_composition_matches_the_accountant() -> None:
    parts = [
        segment(Mechanism.COORDINATOR, z=9.0, times=7, clip=50.0, dimension=1000),
        segment(Mechanism.DEVICES, z=11.0, times=20, clip=80.0, dimension=1000),
        segment(Mechanism.GATEWAYS, z=14.0, times=3, clip=80.0, min_separation=4, dimension=1000).full(),
    ]
    for some in (parts, parts[:1], parts[1:2], parts[::2]):
        spent: worth.Cost = ()
        for each in some:
            for _ in range(each.participations):
                spent = worth.add_costs(spent, worth.participation_cost(each, each.dimension))  # type: ignore[arg-type]
        said = epsilon(tuple(some), DELTA)
        assert worth.is_within_budget(spent, said, DELTA)
        assert not worth.is_within_budget(spent, said * 0.995, DELTA)


# --- What a discrete Gaussian is worth --------------------------------------------------------------------------------


@pytest.mark.parametrize(("sigma", "k"), [(4, 0), (4, 5), (50, 12)])
def test_a_discrete_gaussian_is_a_rounded_continuous_one(sigma: int, k: int) -> None:
    """The lemma behind `cost.continuous_variance`, computed to 60 digits.

    Round ``y ~ N(0, sigma**2 - r**2)`` to ``k`` with probability ``exp(-(k - y)**2 / (2 r**2)) / theta(y)``: what comes
    out has the probabilities of the discrete Gaussian but for a factor within 2**-170 of 1.
    """
    with mpmath.workdps(60):
        r = mpmath.mpf(worth._ROUNDING_SIGMA_IN_GRID_LEVELS)
        s = mpmath.sqrt(sigma**2 - r**2)

        def theta(y: Any) -> Any:
            near = int(mpmath.nint(y))
            return mpmath.fsum(mpmath.exp(-((j - y) ** 2) / (2 * r**2)) for j in range(near - 45, near + 46))

        def term(y: Any) -> Any:
            return mpmath.npdf(y, 0, s) * mpmath.exp(-((k - y) ** 2) / (2 * r**2)) / theta(y)

        # The integrand is a Gaussian bump around ``peak`` times a function of period one, nearly constant: the
        # trapezoidal rule is exact to more digits than are looked at.
        peak, width, step = k * s**2 / sigma**2, s * r / sigma, mpmath.mpf(1) / 2
        reach = int(20 * width / step)
        found = step * mpmath.fsum(term(peak + step * i) for i in range(-reach, reach + 1))
        total = 1 + 2 * mpmath.fsum(mpmath.exp(-mpmath.mpf(j * j) / (2 * sigma**2)) for j in range(1, 20 * sigma))
        due = mpmath.exp(-mpmath.mpf(k * k) / (2 * sigma**2)) / total
        assert abs(found / due - 1) < mpmath.mpf(2) ** -170


@pytest.mark.parametrize(("sigma", "sensitivity", "times"), [(4.0, 4, 1), (8.0, 8, 4), (30.0, 6, 10)])
def test_claimed_epsilon_bounds_the_exact_discrete_gaussian_loss(sigma: float, sensitivity: int, times: int) -> None:
    """Against the library's privacy loss distribution of the discrete noise itself, on one coordinate."""
    loss = pld.privacy_loss_distribution.from_discrete_gaussian_mechanism(
        sigma, sensitivity=sensitivity, value_discretization_interval=1e-4, pessimistic_estimate=False
    )
    exact = loss.self_compose(times).get_epsilon_for_delta(DELTA)
    claimed = cost(segment(z=sigma / sensitivity, clip=float(sensitivity), times=times))
    assert exact * (1 - 1e-3) <= claimed
    assert claimed < 1.35 * exact


# --- Properties -------------------------------------------------------------------------------------------------------


@given(z=st.floats(0.5, 50), times=st.integers(1, 300), clip=st.floats(20, 1e5), mechanism=st.sampled_from(Mechanism))
@settings(max_examples=40, deadline=None)
def test_epsilon_falls_with_noise_and_rises_with_rounds(
    z: float, times: int, clip: float, mechanism: Mechanism
) -> None:
    one = segment(mechanism, z=z, times=times, clip=clip, dimension=1000)
    assert cost(replace(one, noise_multiplier=1.2 * z)) < cost(one)
    assert cost(replace(one, max_participations=times + 1).over(times + 1)) > cost(one)
    # No discrete noise is cheaper than the continuous noise of its deviation.
    assert cost(one) >= dpa.get_epsilon_gaussian(z / math.sqrt(times), DELTA) * (1 - 1e-9)


@given(budget=st.floats(0.5, 20), times=st.integers(1, 100), mechanism=st.sampled_from(Mechanism))
@settings(max_examples=8, deadline=None)
def test_calibration_finds_the_least_noise_within_budget(budget: float, times: int, mechanism: Mechanism) -> None:
    one = segment(mechanism, times=times, clip=600.0, dimension=4000)
    z = calibrate(one, budget, DELTA)
    assert cost(replace(one, noise_multiplier=z)) <= budget
    assert cost(replace(one, noise_multiplier=z * 0.995)) > budget


# --- The account of a run ---------------------------------------------------------------------------------------------


def test_epsilon_stops_growing_at_max_participations() -> None:
    one = segment(times=10)
    account, costs = Account(), []
    for number in range(1, 16):
        account = account.after(one, number)
        costs.append(account.epsilon(DELTA))
    assert len(account.segments) == 1
    assert costs[:10] == sorted(set(costs[:10]))
    # No device takes part an eleventh time.
    assert set(costs[10:]) == {costs[9]} == {cost(one.full())}


def test_rounds_within_min_separation_add_no_participation() -> None:
    apart = segment(times=10, min_separation=4)
    account = Account()
    spent = []
    for number in range(1, 10):
        account = account.after(apart, number)
        spent.append(account.segments[0].participations)
    assert spent == [1, 1, 1, 1, 2, 2, 2, 2, 3]
    # Rounds without privacy in between let time pass as well.
    assert account.after(apart, 40).segments[0].participations == 10


def test_epsilon_upper_bound_includes_cost_of_earlier_settings() -> None:
    first, second = segment(z=5.0, times=50), segment(z=4.0, times=50)
    private = Privacy(
        mechanism=Mechanism.COORDINATOR,
        clip=second.clip,
        noise_multiplier=4.0,
        max_participations=50,
        epsilon=cost(second),
        delta=DELTA,
    )
    account = Account()
    for number in range(1, 41):
        account = account.after(first, number)
    for number in range(41, 92):
        account = account.after(second, number)
        said = accounting.statement(private, account)
        assert said.epsilon_spent <= said.epsilon_at_most * (1 + 1e-9)
    assert said.epsilon == pytest.approx(said.epsilon_at_most)
    assert said.epsilon_at_most > private.epsilon


def test_new_signing_key_resets_min_separation() -> None:
    """A device that believes the old key no more has forgotten when it last took part, so it may do so at once."""
    old, new = (replace(segment(times=5, min_separation=4), signer=key) for key in (b"old", b"new"))
    account = Account().after(old, 1).after(old, 2).after(new, 3).after(new, 4)
    assert len(account.segments) == 1
    assert account.segments[0].participations == 2
    # With one key, the same rounds let a device in once.
    assert Account().after(old, 1).after(old, 2).after(old, 3).after(old, 4).segments[0].participations == 1
    # Its participations it has not forgotten.
    for number in range(5, 40):
        account = account.after(new, number)
    assert account.segments[0].participations == 5
    assert account.epsilon(DELTA) == cost(old.full())


def test_participations_never_exceed_the_round_count() -> None:
    account = Account()
    for number in (1, 100, 200):
        account = account.after(segment(times=10, min_separation=4), number)
    assert account.segments[0].participations == 3


def test_changed_settings_start_a_new_segment_and_costs_compose() -> None:
    first, second = segment(z=5.0), segment(z=4.0)
    account = Account().after(first, 1).after(first, 2).after(second, 3).after(first, 4)
    assert [each.rounds for each in account.segments] == [2, 1, 1]
    precision = 3 / 25 + 1 / 16
    assert account.epsilon(DELTA) == pytest.approx(dpa.get_epsilon_gaussian(1 / math.sqrt(precision), DELTA))
    mixed = Account().after(first, 1).after(segment(Mechanism.DEVICES), 2)
    assert mixed.epsilon(DELTA) > Account().after(segment(Mechanism.DEVICES), 2).epsilon(DELTA)
