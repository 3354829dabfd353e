"""Covers private rounds at a gateway: a sum keeps its noise over a restart, and no two sums share it.

Covers gateway/modes/plain.py and gateway/modes/secure.py.
"""

from __future__ import annotations

import shutil
from pathlib import Path
from typing import Any, Self

import numpy as np
from fleetfed_testing.gateway_harness import GatewayHarness
from fleetfed_testing.masked_gateway_round import MaskedGatewayRound
from fleetfed_testing.signed_fleet import SignedFleet

from fleetfed.shared.aggregate.meta import private_meta
from fleetfed.shared.privacy.mechanism import MIN_NOISE_SIGMA_IN_GRID_LEVELS
from fleetfed.shared.round_scheme import derive_scheme
from fleetfed.shared.wire.messages import Quantization
from fleetfed.shared.wire.privacy import Mechanism, Privacy

PRIVACY = Privacy(
    mechanism=Mechanism.GATEWAYS,
    clip=300.0,
    noise_multiplier=1.0,
    max_participations=10,
    epsilon=20.0,
    delta=1e-6,
)


class PrivateRound(MaskedGatewayRound):
    """Send from each device an update with the same level in every value."""

    def update(self, name: str, **changes: Any) -> Any:
        if name not in self.updates:
            ring = derive_scheme(self.plan, self.fleet.sizes).ring
            values = np.full(sum(self.fleet.sizes), self.names.index(name) + 1, dtype=np.int64)
            words = ring.layout.pack(values, private_meta())
            self.updates[name] = self.gateway.masked(
                name, self.plan, self.hash, words=words, meta_words=ring.meta.words, bits=ring.bits
            )
        return self.updates[name]

    async def open(self) -> Self:
        self._plan |= {
            "privacy": PRIVACY,
            "quantization": Quantization(bits=8, lane_bits=32, clips=(1.0,) * len(self.fleet.sizes), weight_cap=1),
        }
        await super().open()
        return self


def noise_in(site: PrivateRound, words: bytes, *names: str) -> Any:
    ring = derive_scheme(site.plan, site.fleet.sizes).ring
    values, _ = site.fleet.unmask(site.headers(*names), words, ring=ring)
    return values - sum(site.names.index(name) + 1 for name in names or site.names)


async def test_gateway_restored_from_a_snapshot_reveals_an_identical_noisy_sum(
    fleet: SignedFleet, tmp_path: Path
) -> None:
    """Two noised copies of one sum would average out, and a backup, or a snapshot of the machine, makes two of them."""
    gateway = GatewayHarness(fleet, tmp_path / "first")
    await gateway.start()
    site = await (await PrivateRound(gateway, 4, minimum_cohort=2).open()).answer()
    commit = site.commit()
    await gateway.close()
    shutil.copytree(gateway.state, tmp_path / "second")
    revealed = []
    for directory in ("first", "second"):
        again = GatewayHarness(fleet, tmp_path / directory)
        await again.start()
        again.commit(commit)
        await again.quiet()
        revealed.append(again.reveals()[0][1])
        await again.close()
    assert revealed[0] == revealed[1]
    noise = noise_in(site, revealed[0].words)
    assert np.abs(noise).max() > MIN_NOISE_SIGMA_IN_GRID_LEVELS
    assert len(set(noise.tolist())) > 5


async def test_restored_gateway_uses_different_noise_for_a_different_member_set(
    fleet: SignedFleet, tmp_path: Path
) -> None:
    """With the same noise their difference would be a device, exactly."""
    gateway = GatewayHarness(fleet, tmp_path / "first")
    await gateway.start()
    site = await (await PrivateRound(gateway, 4, minimum_cohort=2).open()).answer()
    commits = {("d-0", "d-1", "d-2", "d-3"): "first", ("d-0", "d-1", "d-2"): "second"}
    signed = {names: site.commit(*names) for names in commits}
    await gateway.close()
    shutil.copytree(gateway.state, tmp_path / "second")
    found = []
    for names, directory in commits.items():
        again = GatewayHarness(fleet, tmp_path / directory)
        await again.start()
        again.commit(signed[names])
        await again.quiet()
        found.append(noise_in(site, again.reveals()[0][1].words, *names))
        await again.close()
    assert np.abs(found[0] - found[1]).max() > 100
