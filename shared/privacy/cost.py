"""A lower bound on the privacy cost of a plan's noise, to detect a claimed epsilon that is too small.

The coordinator's accountant (dp-accounting, with SciPy) computes the epsilon that a plan promises. Devices and gateways
have neither library, and cannot trust the coordinator that the noise protects them from. So they check the claim in
pure Python. `docs/concepts/privacy.md` ("Accounting") has the arguments.
"""

from __future__ import annotations

import bisect
import math
from functools import lru_cache
from typing import Final, Protocol

from fleetfed.shared.wire.privacy import Mechanism, Privacy

FLAG_SENSITIVITY: Final = 1.0
"""Vote of one device on the clip: +1 or -1; without a vote, 0."""
ORDERS: Final = (*range(2, 513), 1024, 2048, 4096)
"""Orders of the Renyi divergence: whole ones, since the theorem on Skellam noise is stated for no others."""
_ROUNDING: Final = 2.5
"""Deviation of the rounding that makes a discrete Gaussian of a continuous one, in levels."""
COEFFICIENT: Final = 1 << 16
"""Units of the matrix' coefficients: integers of them, so that correlated noise is exact."""
_FINEST: Final = 16
_WIDTH: Final = 27
"""Bits of a deviation of correlated noise: sixteen deviations fit 32 bits."""
MOST_CORRELATED: Final = float(1 << _WIDTH)
"""Widest correlated noise, in levels."""
_SLACK: Final = 1e-4
"""Part by which a promise may be off: accountants stop their root finding somewhere."""
_FAR: Final = 30.0
"""Deviations from which on the tail of a Gaussian is taken from its series."""


class Parameters(Protocol):
    """Parameters of the cost of Gaussian noise: a plan's `Privacy`, or a segment of the coordinator's account."""

    @property
    def mechanism(self) -> Mechanism: ...  # noqa: D102
    @property
    def clip(self) -> float: ...  # noqa: D102
    @property
    def noise_multiplier(self) -> float: ...  # noqa: D102
    @property
    def band(self) -> int: ...  # noqa: D102
    @property
    def flag_noise(self) -> float: ...  # noqa: D102


def continuous(sigma: float) -> float:
    """Return the variance of the continuous Gaussian equivalent to a discrete one of parameter ``sigma``."""
    # Below that there is no such Gaussian, and the plan is rejected anyway (`mechanism.LEAST_SIGMA`).
    return max(sigma * sigma - _ROUNDING * _ROUNDING, 1e-9)


@lru_cache(maxsize=8)
def coefficients(band: int) -> tuple[float, ...]:
    """Return the first column of the banded square-root matrix: ``band`` numbers in units of 2**-16, the first is 1."""
    exact, found = 1.0, [1.0]
    for j in range(1, band):
        exact *= (2 * j - 1) / (2 * j)
        found.append(round(exact * COEFFICIENT) / COEFFICIENT)
    return tuple(found)


@lru_cache(maxsize=8)
def column_square(band: int, slack: float = 0.0) -> float:
    """Squared norm of a column: what one participation adds to the squared sensitivity, for a clip of 1.

    Args:
        band: the bandwidth of the matrix.
        slack: what rounding adds to the norm of every element but the first.
    """
    return 1.0 + math.fsum((c + slack) ** 2 for c in coefficients(band)[1:])


def noise_granularity(sigma: float) -> int:
    """Return into how many parts correlated noise of ``sigma`` levels divides a level: a power of two."""
    return 1 << max(0, min(_FINEST, _WIDTH - math.ceil(math.log2(sigma))))


def gaussian_precision(given: Parameters, dimension: int) -> float:
    """Squared sensitivity over variance of all Gaussian noise in one participation; 0 for none."""
    if given.mechanism is Mechanism.SKELLAM:
        return 0.0
    sigma = given.noise_multiplier * given.clip
    if given.mechanism is Mechanism.MATRIX:
        # The canceled noise is rounded to the noise's grid. Between two fleets that differ by a device, that changes
        # each coordinate by at most one step.
        fine = noise_granularity(sigma)
        slack = math.sqrt(dimension) / (fine * given.clip)
        return (given.clip * fine) ** 2 * column_square(given.band, slack) / continuous(sigma * fine)
    each = given.clip**2 / continuous(sigma)
    if given.flag_noise:
        each += FLAG_SENSITIVITY**2 / continuous(2 * given.flag_noise)
    return each


def skellam_bounds(l2: float, dimension: int, variance: float) -> tuple[tuple[float, float], tuple[float, float]]:
    """Return two bounds of the Renyi divergence of one Skellam release (Agarwal et al. 2021, "The Skellam Mechanism").

    Theorem 3.5, for integer vectors.

    Args:
        l2: the L2 sensitivity, in levels.
        dimension: the number of coordinates.
        variance: the variance of the guaranteed noise, in squared levels.

    Returns:
        Two pairs ``(rho, xi)``. The divergence of integer order ``a`` is at most ``rho * a + xi``.
    """
    l1 = min(math.sqrt(dimension) * l2, l2 * l2)
    rho, square = l2 * l2 / (2 * variance), variance * variance
    return (
        (rho + l2 * l2 / (2 * square), max(0.0, (6 * l1 - l2 * l2) / (4 * square))),
        (rho, 1.5 * l1 / variance),
    )


Cost = tuple[float, ...]
"""Cost of participations, in numbers that add up; empty for no cost.

The precision of all Gaussian noise, then ``rho`` and ``xi`` of either bound of all Skellam noise.
"""


def participation_cost(privacy: Privacy, dimension: int) -> Cost:
    """Return the cost of one participation.

    Args:
        privacy: the plan's DP parameters.
        dimension: coordinates of a contribution.
    """
    if privacy.mechanism is not Mechanism.SKELLAM:
        return gaussian_precision(privacy, dimension), 0.0, 0.0, 0.0, 0.0
    values = skellam_bounds(privacy.clip, dimension, (privacy.noise_multiplier * privacy.clip) ** 2)
    flags = skellam_bounds(FLAG_SENSITIVITY, 1, (2 * privacy.flag_noise) ** 2) if privacy.flag_noise else ((0, 0),) * 2
    bounds = [value + flag for both in zip(values, flags, strict=True) for value, flag in zip(*both, strict=True)]
    return 0.0, *bounds


def add_costs(*costs: Cost) -> Cost:
    """Return the composed cost of all of these."""
    return tuple(math.fsum(each) for each in zip(*(cost for cost in costs if cost), strict=True))


def is_within_budget(cost: Cost, epsilon: float, delta: float) -> bool:
    """Return whether a cost is within a budget, according to the known bounds."""
    if not cost:
        return True
    epsilon = epsilon * (1 + _SLACK) + 1e-6
    precision, *bounds = cost
    if not any(bounds):
        return gaussian_delta(math.sqrt(precision), epsilon) <= delta
    return min(_renyi(precision / 2 + bounds[i], bounds[i + 1], delta) for i in (0, 2)) <= epsilon


def spent_epsilon(cost: Cost, delta: float) -> float:
    """Return the smallest epsilon for which a cost `is_within_budget` at ``delta``, rounded up to 0.001."""
    return bisect.bisect(range(1 << 24), False, key=lambda each: is_within_budget(cost, each / 1000, delta)) / 1000


def check_promise(privacy: Privacy, dimension: int) -> None:
    """Reject a plan whose noise is too small for the epsilon that it claims.

    Args:
        privacy: the plan's DP parameters.
        dimension: coordinates of a contribution.

    Raises:
        ValueError: none of the implemented bounds supports the claim.
    """
    cost = tuple(privacy.max_participations * each for each in participation_cost(privacy, dimension))
    if not is_within_budget(cost, privacy.epsilon, privacy.delta):
        raise ValueError(
            f"a noise multiplier of {privacy.noise_multiplier:g} over {privacy.max_participations} participations "
            f"does not achieve epsilon {privacy.epsilon:g} at delta {privacy.delta:g}"
        )


def gaussian_delta(ratio: float, epsilon: float) -> float:
    """Return the delta of a Gaussian with this ratio of sensitivity to deviation (Balle and Wang 2018, theorem 8)."""
    near, far = epsilon / ratio - ratio / 2, epsilon / ratio + ratio / 2
    return math.exp(_log_tail(near)) - math.exp(epsilon + _log_tail(far))


def _log_tail(x: float) -> float:
    """Logarithm of the probability that a standard Gaussian exceeds ``x``."""
    if x < _FAR:
        return math.log(math.erfc(x / math.sqrt(2)) / 2)
    square = x * x
    return -square / 2 - math.log(x * math.sqrt(2 * math.pi)) + math.log1p(-1 / square + 3 / square**2)


def _renyi(rho: float, xi: float, delta: float) -> float:
    """Return the smallest epsilon of a divergence of ``rho * a + xi`` (Canonne et al. 2020, proposition 12)."""
    if not delta:
        return math.inf
    found = math.inf
    for order in ORDERS:
        divergence = rho * order + xi
        if delta**2 + math.expm1(-divergence) > 0:
            return 0.0
        found = min(found, divergence + math.log1p(-1 / order) - (math.log(delta) + math.log(order)) / (order - 1))
    return max(found, 0.0)
