"""The DP mechanisms: the noise that each party adds, derived only from the signed plan.

===============  ======================  ==========================  ======================================
mechanism        a device                a leaf gateway, per sum     the coordinator, to the sum of all
===============  ======================  ==========================  ======================================
central          -                       -                           discrete Gaussian
secure_central    -                       discrete Gaussian           discrete Gaussian
matrix           -                       -                           Gaussian, correlated over rounds
skellam          a share, Skellam        -                           -
===============  ======================  ==========================  ======================================

All noise is integer, in levels, and drawn from a key (`noise`). A device uses a fresh key for its one update per round,
and stores the update before sending it. Gateways and the coordinator derive their keys from a stored round secret and
from the sum itself (`key_for`).
"""

from __future__ import annotations

import hashlib
import math
from typing import Final

import numpy as np

from fleetfed.shared.aggregate.accumulator import PartialSum, Ring, RingNoise
from fleetfed.shared.aggregate.lanes import Values, Words
from fleetfed.shared.errors import LocalProtocolError
from fleetfed.shared.privacy import noise
from fleetfed.shared.privacy.clipping import unrounded_norm
from fleetfed.shared.privacy.cost import MOST_CORRELATED, check_promise
from fleetfed.shared.privacy.noise import Integers
from fleetfed.shared.secure.kdf import KEY_SIZE, Label, derive
from fleetfed.shared.wire.defense import Rule
from fleetfed.shared.wire.messages import Mode, Plan, Weighting
from fleetfed.shared.wire.privacy import Mechanism, Privacy

LEAST_SIGMA: Final = 4.0
"""In levels: below it a discrete Gaussian, or a Skellam share, is not close enough to what the accounting assumes."""


def flag_sigma(privacy: Privacy) -> float:
    """Deviation of the noise on the sum of the devices' clip flags. Flags are +-1, so it is twice that on a count."""
    return 2 * privacy.flag_noise


def device_sigma(privacy: Privacy) -> tuple[float, float]:
    """Deviations of a device's share of the noise, on its values and on its clip flag; zeros for none."""
    if privacy.mechanism is not Mechanism.SKELLAM:
        return 0.0, 0.0
    share = 1 / math.sqrt(privacy.honest)
    return privacy.noise_multiplier * privacy.clip * share, flag_sigma(privacy) * share


def gateway_sigma(privacy: Privacy) -> tuple[float, float]:
    """Deviations of the noise that a leaf gateway adds to each sum that it reveals; zeros for none."""
    if privacy.mechanism is not Mechanism.SECURE_CENTRAL:
        return 0.0, 0.0
    return privacy.noise_multiplier * privacy.clip, flag_sigma(privacy)


def coordinator_sigma(privacy: Privacy) -> tuple[float, float]:
    """Deviations of the noise that the coordinator adds to the total; zeros if devices add all of it.

    For `Mechanism.MATRIX` it is that of the noise before it is correlated.
    """
    if privacy.mechanism is Mechanism.SKELLAM:
        return 0.0, 0.0
    return privacy.noise_multiplier * privacy.clip, flag_sigma(privacy)


def total_sigma(privacy: Privacy, count: int) -> float:
    """Estimate the deviation of all noise on a value in the total of ``count`` contributions, for reports."""
    devices, gateways = math.sqrt(count) * device_sigma(privacy)[0], math.sqrt(privacy.sums) * gateway_sigma(privacy)[0]
    return math.hypot(devices, gateways, coordinator_sigma(privacy)[0])


def ring_noise(privacy: Privacy | None) -> RingNoise | None:
    """Return the noise that a plan's lanes and meta words have room for; None without differential privacy."""
    if privacy is None:
        return None
    each, each_flag = device_sigma(privacy)
    released, released_flag = gateway_sigma(privacy)
    return RingNoise(
        each=each,
        released=released,
        sums=privacy.sums,
        adaptive=privacy.flag_noise > 0,
        each_flag=each_flag,
        released_flag=released_flag,
    )


def check_privacy(plan: Plan) -> None:
    """Reject a plan whose privacy parameters cannot provide the stated guarantee.

    Raises:
        ValueError: the plan is invalid. The message names the rule that it breaks.
    """
    privacy = plan.privacy
    if privacy is None:
        return
    if plan.weighting is not Weighting.UNIFORM or plan.quantization.weight_cap != 1:
        raise ValueError(
            "differential privacy needs uniform weights, because a weight reveals how much data a device has"
        )
    if plan.quantization.error_feedback:
        raise ValueError(
            "differential privacy cannot be combined with error feedback, which would reintroduce what was clipped"
        )
    if plan.defense is not None and (plan.defense.rule is not Rule.SUM or plan.defense.outlier_score):
        raise ValueError(
            "differential privacy cannot be combined with a defense that excludes devices based on other devices' "
            "updates"
        )
    if plan.defense is not None and 0 < plan.defense.norm_bound < privacy.clip:
        raise ValueError(
            "the norm bound is below the clipping norm, so devices would be excluded based on their data, and the "
            "noise does not hide such exclusions"
        )
    unrounded_norm(privacy.clip, plan.noised_coordinates)
    secure = plan.secure if plan.mode is Mode.SECURE else None
    if privacy.mechanism in (Mechanism.SKELLAM, Mechanism.SECURE_CENTRAL) and secure is None:
        # In plain mode gateway and brokers read each update, and its compressed size depends on the data.
        raise ValueError(f"the {privacy.mechanism} mechanism provides its guarantee only in secure mode")
    if (
        privacy.mechanism is Mechanism.SKELLAM
        and secure is not None
        and not 2 <= privacy.honest <= secure.minimum_cohort
    ):
        raise ValueError(
            f"`honest` must be between 2 and minimum_cohort ({secure.minimum_cohort}), not {privacy.honest}"
        )
    if privacy.mechanism is Mechanism.MATRIX:
        if privacy.band > privacy.min_separation:
            raise ValueError(f"`band` ({privacy.band}) must not exceed min_separation ({privacy.min_separation})")
        if privacy.flag_noise:
            raise ValueError(
                "the matrix mechanism needs a fixed clipping norm, so that the noise of different rounds cancels out"
            )
    elif privacy.band != 1:
        raise ValueError(f"the {privacy.mechanism} mechanism requires `band` to be 1, not {privacy.band}")
    least = device_sigma(privacy)[0] or coordinator_sigma(privacy)[0]
    most = {Mechanism.SKELLAM: noise.MOST_SKELLAM, Mechanism.MATRIX: MOST_CORRELATED}.get(
        privacy.mechanism, noise.MOST_SIGMA
    )
    if not LEAST_SIGMA <= least <= most:
        raise ValueError(
            f"the noise scale ({least:g} quantization levels) is outside the supported range of "
            f"{LEAST_SIGMA:g} to {most:g}"
        )
    if 0 < flag_sigma(privacy) < LEAST_SIGMA:
        raise ValueError(
            f"flag_noise {privacy.flag_noise:g} is too small; privacy accounting needs at least {LEAST_SIGMA / 2:g}"
        )
    if 0 < device_sigma(privacy)[1] < noise.LEAST_SIGMA:
        raise ValueError(f"flag_noise {privacy.flag_noise:g} is too small to split into {privacy.honest} shares")
    check_promise(privacy, plan.noised_coordinates)


def key_for(secret: bytes, *content: bytes | memoryview) -> bytes:
    """Return the key of the noise on one sum: 32 bytes.

    The same sum always gets the same noise, even after a crash, a restore or a repeated request. Otherwise copies could
    be averaged. A different sum gets independent noise, since shared noise reveals the difference.

    Args:
        secret: the stored round secret. Only the party that adds the noise knows it, until the round ends.
        content: all relevant bytes of the sum that the noise is added to.
    """
    hashed = hashlib.sha256()
    for part in content:
        hashed.update(len(part).to_bytes(8, "little") + part)
    return derive(secret, Label.NOISE, b"sum" + hashed.digest())


def add_gateway_noise(partial: PartialSum, secret: bytes) -> PartialSum:
    """Return a sum, masked or not, with a leaf gateway's noise; unchanged if the mechanism adds none here.

    Args:
        partial: the sum, which must not be revealed without noise. Its ring specifies the amount.
        secret: the round's secret (`key_for`).

    Raises:
        LocalProtocolError: noise is due and there is no secret.
    """
    ring = partial.ring
    if ring.noise is None or not ring.noise.released:
        return partial
    if len(secret) < KEY_SIZE:
        raise LocalProtocolError("cannot add noise to the sum, because the noise key is missing")
    key = key_for(secret, partial.count.to_bytes(8, "little"), partial.words.data.cast("B"))
    values = gaussian(ring.layout.dimension, ring.noise.released, key)
    # Add the noise as drawn. Truncating it to its lane first would lose the carry into the next lane. The output would
    # then depend on sum and noise separately, not only on their sum.
    words = ring.layout.pack(values, ring.meta.shift(0, gaussian_flag(ring.noise.released_flag, key)), wrap=True)
    words += partial.words
    return PartialSum(ring, words, partial.count)


def add_device_noise(values: Values, meta: Words, ring: Ring, privacy: Privacy, key: bytes) -> tuple[Integers, Words]:
    """Return a contribution with the device's share of the noise added; unchanged if it adds none.

    With noise it is packed as it is (``wrap=True``): a value that exceeds its lane costs accuracy, never privacy.

    Args:
        values: the clipped and rounded values, shape (dimension,).
        meta: the result of `MetaLayout.encode_private`.
        ring: the plan's ring.
        privacy: the plan's DP parameters.
        key: 32 unpredictable bytes, used once and then forgotten.
    """
    sigma, said = device_sigma(privacy)
    total = values.astype(np.int64)
    if not sigma:
        return total, meta
    total += noise.skellam(total.size, sigma, derive(key, Label.NOISE, b"values"))
    if said:
        shift = int(noise.skellam(1, said, derive(key, Label.NOISE, b"flag"))[0])
        meta = meta + ring.meta.shift(0, shift)
    return total, meta


def gaussian(count: int, sigma: float, key: bytes) -> Integers:
    """Return the discrete Gaussian noise of a vector's values, from a party's key."""
    return noise.discrete_gaussian(count, sigma, derive(key, Label.NOISE, b"values"))


def gaussian_flag(sigma: float, key: bytes) -> int:
    """Return the noise on the sum of the devices' clip flags; 0 for sigma 0."""
    return int(noise.discrete_gaussian(1, sigma, derive(key, Label.NOISE, b"flag"))[0]) if sigma else 0
