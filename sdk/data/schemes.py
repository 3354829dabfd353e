"""Partitioning schemes for IID and non-IID data. All randomness comes from a given generator, so runs reproduce.

All functions return one index array per device; no example is assigned twice, and each device gets at least ``minimum``
of them.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

import numpy as np
from numpy.typing import NDArray

from fleetfed.shared.errors import ConfigError

Indices = NDArray[np.intp]
Labels = NDArray[np.integer[Any]]


def iid(labels: Labels, devices: int, rng: np.random.Generator, *, minimum: int = 1) -> list[Indices]:
    """Give every device the same mixture of classes.

    Args:
        labels: shape (n,).
        devices: number of devices.
        rng: source of randomness.
        minimum: smallest number of examples per device.

    Raises:
        ConfigError: there are not enough examples.
    """
    _check_enough_examples(len(labels), devices, minimum)
    return [np.sort(part) for part in np.array_split(rng.permutation(len(labels)), devices)]


def dirichlet(
    labels: Labels, devices: int, rng: np.random.Generator, *, alpha: float, minimum: int = 1
) -> list[Indices]:
    """Non-IID: for every class, the devices' shares are drawn from a Dirichlet distribution.

    Hsu, Qi, Brown 2019, "Measuring the Effects of Non-Identical Data Distribution for Federated Visual Classification",
    section 3. A small ``alpha`` gives each class to few devices, a large one approaches `iid`. Devices that end up with
    fewer than ``minimum`` examples take some from the device with the most.

    Args:
        labels: shape (n,).
        devices: number of devices.
        rng: source of randomness.
        alpha: concentration, above 0.
        minimum: smallest number of examples per device.

    Raises:
        ConfigError: ``alpha`` is not above 0, or there are not enough examples.
    """
    if not alpha > 0:
        raise ConfigError(f"alpha must be above 0, got {alpha}. A common value is 0.5, and 100 is nearly IID")
    _check_enough_examples(len(labels), devices, minimum)
    parts: list[list[Indices]] = [[] for _ in range(devices)]
    for label in np.unique(labels):
        members = rng.permutation(np.flatnonzero(labels == label))
        # Logarithms of gamma variates keep tiny alphas from underflowing to 0 / 0.
        logs = np.log(rng.gamma(alpha + 1, size=devices)) + np.log(rng.random(devices)) / alpha
        shares = np.exp(logs - logs.max())
        cuts = np.round(np.cumsum(shares / shares.sum())[:-1] * len(members)).astype(np.intp)
        for part, assigned in zip(parts, np.split(members, cuts), strict=True):
            part.append(assigned)
    return _fill_to_minimum([np.concatenate(part) for part in parts], rng, minimum)


def shards(
    labels: Labels, devices: int, rng: np.random.Generator, *, per_device: int = 2, minimum: int = 1
) -> list[Indices]:
    """Non-IID: sort by label, cut into equal shards, give ``per_device`` of them to each device.

    McMahan et al. 2017, "Communication-Efficient Learning of Deep Networks from Decentralized Data", section 3.

    Args:
        labels: shape (n,).
        devices: number of devices.
        rng: source of randomness.
        per_device: shards per device, which is roughly the number of distinct labels that a device gets.
        minimum: smallest number of examples per device.

    Raises:
        ConfigError: there are not enough examples.
    """
    _check_enough_examples(len(labels), devices, max(minimum, per_device))
    order = rng.permutation(len(labels))
    order = order[np.argsort(labels[order], kind="stable")]
    pieces = np.array_split(order, devices * per_device)
    assigned = rng.permutation(len(pieces)).reshape(devices, per_device)
    return [np.sort(np.concatenate([pieces[number] for number in row])) for row in assigned]


def limit(parts: Sequence[Indices], max_examples: int, rng: np.random.Generator) -> list[Indices]:
    """Keep at most ``max_examples`` random examples per device."""
    return [np.sort(rng.permutation(part)[:max_examples]) for part in parts]


def _fill_to_minimum(parts: list[Indices], rng: np.random.Generator, minimum: int) -> list[Indices]:
    """Move examples from the largest parts to those below ``minimum``."""
    parts = [rng.permutation(part) for part in parts]
    for number in range(len(parts)):
        while len(parts[number]) < minimum:
            donor = max(range(len(parts)), key=lambda index: len(parts[index]))
            spare = min(len(parts[donor]) - minimum, minimum - len(parts[number]))
            assert spare > 0, "enough examples for all were counted before"
            parts[number] = np.concatenate([parts[number], parts[donor][:spare]])
            parts[donor] = parts[donor][spare:]
    return [np.sort(part) for part in parts]


def _check_enough_examples(examples: int, devices: int, minimum: int) -> None:
    if devices < 1:
        raise ConfigError(f"`devices` must be at least 1, got {devices}")
    if examples < devices * minimum:
        raise ConfigError(
            f"not enough examples ({examples}) to give {devices} devices at least {minimum} each. Use fewer devices"
        )
