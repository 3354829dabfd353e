"""Account for the privacy cost of rounds, epsilon for a given delta, with `dp_accounting` 0.6.0.

Privacy is device-level. Two fleets are neighbors if they differ only in that one device's updates are replaced by zero
(`REPLACE_SPECIAL`). Participation itself is not protected, because gateways and the coordinator see it. There is no
amplification by sampling either, because a plan's selection is public.

The cost is bounded because each device's own ledger enforces ``max_participations`` and ``min_separation``. Rounds with
the same parameters form one `Segment`, and segments compose. Gaussian mechanisms compose exactly, as one Gaussian with
the summed precision. Skellam noise composes by Renyi divergences at integer orders.

A discrete Gaussian is accounted as a continuous one with standard deviation ``sqrt(sigma**2 - r**2)``, where
``r = 2.5``. Randomly rounding the continuous output with deviation ``r`` yields the discrete Gaussian, up to a factor
``1 +- 2**-170`` (Poisson summation: ``2 exp(-2 pi**2 r**2)``). That rounding is post-processing, so it preserves
privacy. If several parties add noise, each party is accounted as if the others added nothing.
"""

from __future__ import annotations

import contextlib
import importlib
import math
from dataclasses import dataclass, field, replace
from typing import Annotated, Any, Final

import numpy as np

from fleetfed.cloud_coordinator.coordinator.privacy.coverage import Coverage
from fleetfed.shared.control.replies import PrivacyStatement
from fleetfed.shared.errors import ConfigError
from fleetfed.shared.privacy.cost import RENYI_ORDERS, gaussian_precision, skellam_bounds
from fleetfed.shared.schema import Length
from fleetfed.shared.system.extras import how_to_install
from fleetfed.shared.wire import codec
from fleetfed.shared.wire.envelope import digest
from fleetfed.shared.wire.fields import Count, Positive
from fleetfed.shared.wire.privacy import Mechanism, Privacy

PRIVACY_UNIT: Final = "one device"
NEIGHBORING_RELATION: Final = (
    "zero-out (REPLACE_SPECIAL): one device's update is replaced by zero; participation is public"
)
_NOISE_MULTIPLIER_SIGNIFICANT_DIGITS: Final = 4
_MAX_SENSITIVITY_PER_NOISE_TO_SOLVE: Final = 100.0

TRUSTED_PARTIES: Final = {
    Mechanism.COORDINATOR: "the coordinator; in plain mode, also the device's gateway and the brokers in between",
    Mechanism.GATEWAYS: "the device's gateway or the coordinator: each protects against the other and outsiders",
    Mechanism.DEVICES: "the gateway or the coordinator (no collusion), and the assumed number of devices adding noise",
}
"""The parties that must be honest for the guarantee to hold, by mechanism."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Segment:
    """Rounds that share one set of DP parameters.

    Attributes:
        mechanism, clip, noise_multiplier, max_participations, min_separation, honest: As in `wire.privacy.Privacy`.
        dimension: Number of coordinates in an update.
        rounds: Number of rounds opened so far.
        first, last: The first and the last of these rounds that ``signer`` planned. Unrelated rounds may lie in
            between.
        signer: The id of the coordinator key that signed the plans.
        before: The maximum number of rounds that one device can have joined under earlier keys.
    """

    mechanism: Mechanism
    clip: float
    noise_multiplier: float
    max_participations: Positive
    min_separation: Positive
    honest: Count
    dimension: Positive
    rounds: Count = 0
    first: Count = 0
    last: Count = 0
    signer: Annotated[bytes, Length(0, 32)] = b""
    before: Count = 0

    @classmethod
    def of(cls, privacy: Privacy, dimension: int, *, signer: bytes = b"") -> Segment:
        """Return the segment of a plan's rounds, if a coordinator with the key ``signer`` signs them."""
        return cls(
            mechanism=privacy.mechanism,
            clip=privacy.clip,
            noise_multiplier=privacy.noise_multiplier,
            max_participations=privacy.max_participations,
            min_separation=privacy.min_separation,
            honest=privacy.honest,
            dimension=dimension,
            signer=signer,
        )

    @property
    def participations(self) -> int:
        """The maximum number of the segment's rounds that one device can have taken part in."""
        span = self.last - self.first + 1
        return min(self.max_participations, self.rounds, self.before + -(-span // self.min_separation))

    @property
    def name(self) -> str:
        """A hash of the mechanism's parameters."""
        return digest(codec.encode(replace(self, rounds=0, first=0, last=0, signer=b"", before=0))).hex()

    def full(self) -> Segment:
        """Return the segment after enough rounds for a device to reach its participation limit."""
        return self.over(self.max_participations * self.min_separation)

    def over(self, rounds: int) -> Segment:
        """Return the segment after the given number of consecutive rounds."""
        return replace(self, rounds=rounds, first=1, last=rounds)


@dataclass(frozen=True, slots=True, kw_only=True)
class Account:
    """The durable privacy account: all DP rounds that the fleet's coordinator has opened.

    Attributes:
        segments: The charged rounds, grouped into segments, oldest first.
        coverage: Which rounds are known to have had noise. A lost round is charged even if that is unknown.
    """

    segments: Annotated[tuple[Segment, ...], Length(0, 10_000)] = ()
    coverage: Coverage = field(default_factory=Coverage)

    def after(self, segment: Segment, number: int, *, rounds: int = 1) -> Account:
        """Return the account after ``rounds`` more consecutive rounds, starting at round ``number``.

        Devices forget when they last took part once the coordinator's key is no longer trusted, so
        no minimum separation holds between the rounds of two keys.
        """
        end = number + rounds - 1
        if self.segments and self.segments[-1].name == segment.name:
            last = self.segments[-1]
            if last.signer != segment.signer:
                last = replace(last, before=last.participations, first=number, signer=segment.signer)
            grown = replace(last, rounds=last.rounds + rounds, last=end)
            return replace(self, segments=(*self.segments[:-1], grown))
        return replace(self, segments=(*self.segments, replace(segment, rounds=rounds, first=number, last=end)))

    def epsilon(self, delta: float) -> float:
        """Return the largest epsilon that the rounds have cost any one device."""
        return epsilon(self.segments, delta)


def epsilon(segments: tuple[Segment, ...], delta: float) -> float:
    """Return the smallest proven epsilon for which all segments together are (epsilon, delta)-private.

    Raises:
        ConfigError: dp-accounting is not installed.
    """
    precision = math.fsum(_precision(segment) for segment in segments)
    skellam_segments = [
        segment for segment in segments if segment.mechanism is Mechanism.DEVICES and segment.participations
    ]
    if not skellam_segments:
        return _gaussian_epsilon(math.sqrt(precision), delta)
    # Both bounds are valid, so use the smaller one.
    return min(_renyi_epsilon(skellam_segments, precision, bound_index, delta) for bound_index in (0, 1))


def calibrate(segment: Segment, budget: float, delta: float) -> float:
    """Return the smallest noise multiplier, to four digits, with which the segment stays within a budget.

    Args:
        segment: The rounds; its own noise multiplier is ignored.
        budget: The maximum epsilon.
        delta: The delta of the guarantee.

    Raises:
        ConfigError: The budget cannot be met, or dp-accounting is not installed.
    """

    def cost(multiplier: float) -> float:
        return epsilon((replace(segment, noise_multiplier=multiplier),), delta)

    low, high = 1e-3, 1e-3
    while cost(high) > budget:
        low, high = high, high * 2
        if high > 1e6:
            raise ConfigError(
                f"no amount of noise achieves epsilon {budget:g}. Raise `epsilon`, or lower `participations`."
            )
    while high / low > 1 + 1e-9:
        middle = math.sqrt(low * high)
        low, high = (middle, high) if cost(middle) > budget else (low, middle)
    places = _NOISE_MULTIPLIER_SIGNIFICANT_DIGITS - 1 - math.floor(math.log10(high))
    scale: float = 10.0**places
    return math.ceil(high * scale) / scale


def segment_with_cost(epsilon: float, delta: float) -> Segment:
    """Return one Gaussian round that costs at least ``epsilon``. It stands in for rounds with unknown parameters."""
    segment = Segment(
        mechanism=Mechanism.COORDINATOR,
        clip=1e6,
        noise_multiplier=1.0,
        max_participations=1,
        min_separation=1,
        honest=0,
        dimension=1,
    ).over(1)
    # `calibrate` rounds the noise up by at most 0.1 %. Undo that, so that the cost is not understated.
    return replace(segment, noise_multiplier=calibrate(segment, epsilon, delta) * 0.999)


def with_cost(account: Account, cost: float, delta: float) -> Account:
    """Return the account plus rounds with unknown parameters that spent the epsilon ``cost`` at ``delta``."""
    segments = (*account.segments, segment_with_cost(cost, delta))
    charged = account.coverage.charged
    if charged is not None:
        at_most = epsilon(tuple(segment.full() for segment in segments), charged.delta)
        spent = epsilon(segments, charged.delta)
        charged = replace(charged, epsilon=spent, epsilon_spent=spent, epsilon_at_most=at_most)
    return Account(segments=segments, coverage=replace(account.coverage, charged=charged, requires_noise=True))


def statement(privacy: Privacy, account: Account) -> PrivacyStatement:
    """Return the privacy statement about the charged rounds alone. `Coverage.statement` adds the other rounds.

    Args:
        privacy: The DP parameters of the last plan.
        account: The account, including that plan's round.
    """
    *earlier, last = account.segments
    noisy = sum(segment.rounds for segment in account.segments)
    spent = account.epsilon(privacy.delta)
    return PrivacyStatement(
        epsilon=spent,
        epsilon_spent=spent,
        delta=privacy.delta,
        unit=PRIVACY_UNIT,
        relation=NEIGHBORING_RELATION,
        mechanism=privacy.mechanism.value,
        noise_multiplier=privacy.noise_multiplier,
        max_participations=privacy.max_participations,
        min_separation=privacy.min_separation,
        epsilon_at_most=epsilon((*earlier, last.full()), privacy.delta),
        rounds=noisy,
        rounds_without_privacy=0,
        honest=TRUSTED_PARTIES[privacy.mechanism],
    )


def _gaussian_epsilon(ratio: float, delta: float) -> float:
    """Return the exact epsilon of Gaussian noise, given the ratio of sensitivity to standard deviation.

    Source: Balle and Wang 2018, theorem 8.
    """
    if ratio > _MAX_SENSITIVITY_PER_NOISE_TO_SOLVE:
        # The library's root finding overflows here; such an epsilon is useless anyway, so an upper bound is enough.
        return ratio * ratio / 2 + ratio * math.sqrt(2 * math.log(1 / delta))
    if not ratio:
        return 0.0
    # For extreme ratios the library takes the logarithm of zero on purpose, as minus infinity.
    with np.errstate(divide="ignore", invalid="ignore"):
        return float(_library().get_epsilon_gaussian(1 / ratio, delta))


def _precision(segment: Segment) -> float:
    """Return (sensitivity / standard deviation)**2 of a segment's Gaussian noise, summed over participations."""
    return segment.participations * gaussian_precision(segment)


def _renyi_epsilon(segments: list[Segment], precision: float, bound_index: int, delta: float) -> float:
    dpa = _library()
    accountant = _rdp().RdpAccountant(RENYI_ORDERS, dpa.NeighboringRelation.REPLACE_SPECIAL)
    events = [dpa.GaussianDpEvent(1 / math.sqrt(precision))] if precision else []
    for segment in segments:
        variance = (segment.noise_multiplier * segment.clip) ** 2
        per_round = _skellam_events(segment.clip, segment.dimension, variance)[bound_index]
        events.append(dpa.SelfComposedDpEvent(per_round, segment.participations))
    for event in events:
        if not accountant.supports(event):
            raise ConfigError(f"dp-accounting does not support {event}. Install the version that FleetFed requires.")
        accountant.compose(event)
    return float(accountant.get_epsilon(delta))


def _skellam_events(l2: float, dimension: int, variance: float) -> tuple[Any, Any]:
    """Return both bounds of one Skellam release; each is linear in the order, as a `ZCDpEvent` is."""
    dpa = _library()
    first, second = (dpa.ZCDpEvent(rho=rho, xi=xi) for rho, xi in skellam_bounds(l2, dimension, variance))
    return first, second


def load() -> None:
    """Import the accounting library, which takes seconds; if it is missing, its first use raises the error."""
    with contextlib.suppress(ConfigError):
        _library()
        _rdp()


def _library() -> Any:
    return _import("dp_accounting")


def _rdp() -> Any:
    return _import("dp_accounting.rdp")


def _import(name: str) -> Any:
    # The import is late because it loads SciPy, which takes seconds, and only differential privacy needs it.
    try:
        return importlib.import_module(name)
    except ImportError as error:
        raise ConfigError(
            f"differential privacy needs the dp-accounting package: {how_to_install('privacy')}"
        ) from error
