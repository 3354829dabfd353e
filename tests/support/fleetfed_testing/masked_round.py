"""One round in secure mode, as its parties see it: updates that are masked, sealed and signed for real."""

from __future__ import annotations

import secrets
from typing import Any

import numpy as np

from fleetfed.shared.aggregate.lanes import LaneLayout, Words
from fleetfed.shared.secure import masking
from fleetfed.shared.secure.box import SealSecret
from fleetfed.shared.trust.signer import SignedMessage
from fleetfed.shared.wire.envelope import SignedHeader
from fleetfed_testing.signed_fleet import SignedFleet, masks_of


def new_secret() -> SealSecret:
    """A key pair of a round."""
    return SealSecret.from_bytes(secrets.token_bytes(32))


class MaskedRound:
    """Masks words of any layout, and is gateway and coordinator to them.

    Attributes:
        coordinator: the coordinator's keys.
        gateway: the leaf gateway's keys.
        hedge: the devices' own secret.
    """

    def __init__(self, layout: LaneLayout) -> None:
        self.layout = layout
        self.fleet = SignedFleet()
        self.coordinator = self.fleet.seal()
        self.gateway = self.fleet.seal("g-north")
        self.hedge = bytes(32)
        self._plan, message = self.fleet.plan(secure=self.fleet.secure())
        self._hash = message.header.hash

    def update(self, device: str, words: Words, **changes: Any) -> SignedMessage:
        """A device's signed update of these packed words; ``changes`` are arguments of `SignedFleet.secure_update`."""
        shape = {name: getattr(self.layout, name) for name in ("dimension", "lane_bits", "meta_words")}
        arguments = {"gateway_key": self.gateway.public, "words": words, "hedge": self.hedge, **shape, **changes}
        return self.fleet.secure_update(device, self._plan, self._hash, **arguments)

    def opened(self, update: SignedMessage) -> Words:
        """What the gateway sees of an update."""
        return masking.open_words(update.header, update.body, secret=self.gateway, n_words=self.layout.n_words)

    def mask_of(self, header: SignedHeader) -> Words:
        """What the coordinator takes away for an update."""
        return masks_of([header], self.coordinator, self.layout.n_words)

    def unmask(self, words: Words, headers: list[SignedHeader]) -> Words:
        """The sum less its masks."""
        return self.fleet.unmask_words(headers, words)


def random_words(layout: LaneLayout, rng: np.random.Generator, *, largest: int = 100) -> Words:
    """Packed words of random values and meta."""
    values = rng.integers(-largest, largest + 1, layout.dimension)
    meta = rng.integers(0, 1 << 40, layout.meta_words, dtype=np.uint64)
    return layout.pack(values, meta)
