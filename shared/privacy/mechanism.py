"""The DP mechanisms: the noise that each party adds, derived only from the signed plan.

===============  ======================  ==========================  ======================================
mechanism        a device                a leaf gateway, per sum     the coordinator, to the sum of all
===============  ======================  ==========================  ======================================
coordinator      -                       -                           discrete Gaussian
gateways         -                       discrete Gaussian           discrete Gaussian
devices          a share, Skellam        -                           -
===============  ======================  ==========================  ======================================

All noise is integer, measured in quantization steps, and drawn from a key (`noise`). A device uses a fresh key for its
one update per round, and stores the update before sending it. Gateways and the coordinator derive their keys from a
stored round secret and from the sum itself (`key_for`).
"""

from __future__ import annotations

import hashlib
import math
from typing import Final

import numpy as np

from fleetfed.shared.aggregate.accumulator import PartialSum, RingNoise
from fleetfed.shared.aggregate.lanes import Values
from fleetfed.shared.aggregate.meta import private_meta
from fleetfed.shared.errors import LocalProtocolError
from fleetfed.shared.privacy import noise
from fleetfed.shared.privacy.clipping import unrounded_norm
from fleetfed.shared.privacy.cost import check_promise
from fleetfed.shared.privacy.noise import Integers
from fleetfed.shared.secure.kdf import KEY_BYTES, Label, derive
from fleetfed.shared.wire.messages import Mode, Plan, Robust
from fleetfed.shared.wire.privacy import Mechanism, Privacy

MIN_NOISE_SIGMA_IN_GRID_LEVELS: Final = 4.0
"""With less noise, a discrete Gaussian or a Skellam share is not close enough to what the accounting assumes."""


def device_sigma(privacy: Privacy) -> float:
    """Return the standard deviation of a device's share of the noise, in quantization steps; 0 for none."""
    if privacy.mechanism is not Mechanism.DEVICES:
        return 0.0
    return privacy.noise_multiplier * privacy.clip / math.sqrt(privacy.honest)


def gateway_sigma(privacy: Privacy) -> float:
    """Return the standard deviation of a leaf gateway's noise on its sum, in quantization steps; 0 for none."""
    return privacy.noise_multiplier * privacy.clip if privacy.mechanism is Mechanism.GATEWAYS else 0.0


def coordinator_sigma(privacy: Privacy) -> float:
    """Return the standard deviation of the coordinator's noise on the total, in quantization steps; 0 for none."""
    return 0.0 if privacy.mechanism is Mechanism.DEVICES else privacy.noise_multiplier * privacy.clip


def total_sigma(privacy: Privacy, count: int, *, sites: int) -> float:
    """Return the standard deviation of all noise on a sum over ``count`` devices and ``sites`` sites, in grid steps."""
    devices = math.sqrt(count) * device_sigma(privacy)
    gateways = math.sqrt(sites) * gateway_sigma(privacy)
    return math.hypot(devices, gateways, coordinator_sigma(privacy))


def ring_noise(privacy: Privacy | None) -> RingNoise | None:
    """Return the noise that a plan's lanes have room for; None without differential privacy."""
    if privacy is None:
        return None
    return RingNoise(contribution_std=device_sigma(privacy), reveal_std=gateway_sigma(privacy), sums=privacy.sums)


def check_privacy(plan: Plan) -> None:
    """Reject a plan whose privacy parameters cannot provide the stated guarantee.

    Raises:
        ValueError: the plan is invalid. The message names the rule that it breaks.
    """
    privacy = plan.privacy
    if privacy is None:
        return
    if plan.train.quantization.weight_cap != 1:
        raise ValueError(
            "differential privacy needs uniform weights, because a weight reveals how much data a device has"
        )
    if plan.robust is not Robust.NONE:
        raise ValueError(
            "differential privacy cannot be combined with a robust rule, which drops values based on other devices' "
            "updates"
        )
    unrounded_norm(privacy.clip, plan.train.noised_coordinates)
    secure = plan.secure if plan.mode is Mode.SECURE else None
    if not privacy.mechanism.trusts_coordinator and secure is None:
        # In plain mode gateway and brokers read each update, and its compressed size depends on the data.
        raise ValueError(f"noise that {privacy.mechanism} add provides its guarantee only in secure mode")
    if (
        privacy.mechanism is Mechanism.DEVICES
        and secure is not None
        and not 2 <= privacy.honest <= secure.minimum_cohort
    ):
        raise ValueError(
            f"`honest` must be between 2 and minimum_cohort ({secure.minimum_cohort}), not {privacy.honest}"
        )
    sigma = device_sigma(privacy) or coordinator_sigma(privacy)
    max_sigma = noise.MAX_SKELLAM_SIGMA if privacy.mechanism is Mechanism.DEVICES else noise.MAX_SIGMA
    if not MIN_NOISE_SIGMA_IN_GRID_LEVELS <= sigma <= max_sigma:
        raise ValueError(
            f"the noise scale ({sigma:g} quantization levels) is outside the supported range of "
            f"{MIN_NOISE_SIGMA_IN_GRID_LEVELS:g} to {max_sigma:g}"
        )
    check_promise(privacy, plan.train.noised_coordinates)


def key_for(secret: bytes, *content: bytes | memoryview) -> bytes:
    """Return the key of the noise on one sum: 32 bytes.

    The same sum always gets the same noise, even after a crash, a restore or a repeated request. Otherwise copies could
    be averaged. A different sum gets independent noise, since shared noise reveals the difference.

    Args:
        secret: the stored round secret. Only the party that adds the noise knows it, and keeps it until the round ends.
        content: all relevant bytes of the sum that the noise is added to.
    """
    hasher = hashlib.sha256()
    for part in content:
        hasher.update(len(part).to_bytes(8, "little") + part)
    return derive(secret, Label.NOISE, b"sum" + hasher.digest())


def add_gateway_noise(partial: PartialSum, secret: bytes) -> PartialSum:
    """Return a sum, masked or not, with a leaf gateway's noise; unchanged if the mechanism adds none here.

    Args:
        partial: the sum, which must not be revealed without noise. Its ring specifies the amount of noise.
        secret: the round's secret (`key_for`).

    Raises:
        LocalProtocolError: noise is due and there is no secret.
    """
    ring = partial.ring
    if ring.noise is None or not ring.noise.reveal_std:
        return partial
    if len(secret) < KEY_BYTES:
        raise LocalProtocolError("cannot add noise to the sum, because the noise key is missing")
    key = key_for(secret, partial.count.to_bytes(8, "little"), partial.words.data.cast("B"))
    values = gaussian(ring.layout.dimension, ring.noise.reveal_std, key)
    # Add the noise as drawn. Truncating it to its lane first would lose the carry into the next lane. The output would
    # then depend on sum and noise separately, not only on their sum.
    words = ring.layout.pack(values, private_meta(0), wrap=True)
    words += partial.words
    return PartialSum(ring, words, partial.count)


def add_device_noise(values: Values, privacy: Privacy, key: bytes) -> Integers:
    """Return a contribution with the device's share of the noise added; unchanged if it adds none.

    A noisy contribution is packed without clamping (``wrap=True``). A value that exceeds its lane costs accuracy, never
    privacy.

    Args:
        values: the clipped and rounded values, shape (dimension,).
        privacy: the plan's DP parameters.
        key: 32 unpredictable bytes, used once and then forgotten.
    """
    total = values.astype(np.int64)
    if sigma := device_sigma(privacy):
        total += noise.skellam(total.size, sigma, derive(key, Label.NOISE, b"values"))
    return total


def gaussian(count: int, sigma: float, key: bytes) -> Integers:
    """Return the discrete Gaussian noise of a vector's values, from a party's key."""
    return noise.discrete_gaussian(count, sigma, derive(key, Label.NOISE, b"values"))
