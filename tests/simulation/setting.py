"""Fleets and rounds to simulate: a few gateways and devices, with plain, masked or DP updates.

::

    broker 0 (site _ and s-3)                            broker 1 (sites s-1 and s-2)
    c-main, g-1 (above), g-3 -- d-4, d-5, d-7, d-8       g-1 (below) -- d-1, d-2;  g-2 (both) -- d-3, d-6

A fleet of three tiers also has g-4 below g-2, with d-9 and d-10, and g-5 below g-1, with d-11 and d-12.
"""

from __future__ import annotations

import os
from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Any

from fleetfed.cloud_coordinator.coordinator.settings.privacy import DeviceNoise, GatewayNoise
from fleetfed.shared.wire.messages import Mode

SITES = {f"g-{number}": f"s-{number}" for number in range(1, 6)}
BELOW = {site: gateway for gateway, site in SITES.items()}
DIRECT = {"g-1": "g-1", "g-2": "g-1", "g-3": "g-3", "g-4": "g-1", "g-5": "g-1"}
_HOMES = {1: "s-1", 2: "s-1", 3: "s-2", 4: "s-3", 5: "s-3", 6: "s-2", 7: "s-3", 8: "s-3"}
_HOMES |= {9: "s-4", 10: "s-4", 11: "s-5", 12: "s-5"}


@dataclass(frozen=True, eq=False)
class Setting:
    """A fleet, and how its rounds run.

    Attributes:
        size: so many devices, ``d-1`` and so on.
        rounds: keyword arguments of `plain_rounds`, besides the times.
        mqtt5: whether the members use MQTT 5, or else 3.1.1.
    """

    size: int
    rounds: Mapping[str, Any] = field(default_factory=dict)
    mqtt5: bool = True

    @property
    def devices(self) -> dict[str, str]:
        """Device to site."""
        return {f"d-{number}": _HOMES[number] for number in range(1, self.size + 1)}

    @property
    def gateways(self) -> list[str]:
        """The gateways that have devices."""
        return sorted({BELOW[site] for site in self.devices.values()})

    @property
    def mechanism(self) -> str:
        """Who adds the noise; empty without DP."""
        return str(self.rounds["privacy"].mechanism) if "privacy" in self.rounds else ""

    @property
    def secure(self) -> bool:
        """Whether updates are masked."""
        return self.rounds.get("mode") is Mode.SECURE

    @property
    def minimum(self) -> int:
        """Fewest contributors to any sum that is revealed."""
        return int(self.rounds.get("minimum_cohort", 1))


_SECURE = {"mode": Mode.SECURE, "minimum_cohort": 2}
PLAIN = Setting(5)
"""A site of one device among them."""
SECURE = Setting(7, _SECURE)
"""Two sites fall below the minimum when one of their devices is missing, the third when two are."""
MQTT311 = Setting(7, _SECURE, mqtt5=False)
"""Its brokers acknowledge the messages that they deny, and send retained messages for every subscription."""
_PRIVACY: dict[str, Any] = {"noise_multiplier": 4.0, "participations": 50, "epsilon": 100.0}
PLAIN_TIERS = Setting(12)
SECURE_TIERS = Setting(12, _SECURE)
GATEWAY_NOISE_TIERS = Setting(12, _SECURE | {"privacy": GatewayNoise(**_PRIVACY)})
DEVICE_NOISE_TIERS = Setting(12, _SECURE | {"privacy": DeviceNoise(honest=2, **_PRIVACY)})
TIERS = {
    "plain_tiers": PLAIN_TIERS,
    "secure_tiers": SECURE_TIERS,
    "gateway_noise_tiers": GATEWAY_NOISE_TIERS,
    "device_noise_tiers": DEVICE_NOISE_TIERS,
}
"""The fleets of three tiers, by name."""

SOAK = bool(os.environ.get("FLEETFED_SOAK"))
"""Whether the slow searches are exhaustive, which takes hours (`make soak`). Otherwise they take a sample."""
