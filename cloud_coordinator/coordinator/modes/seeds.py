"""Decrypt the mask seeds that update headers carry for the coordinator.

Each seed is opened once, and never stored. Its hash stays in memory, to detect two updates that share a seed (a copied
SD card, a broken random generator). The key of its mask stays in memory until the sum is unmasked.
"""

from __future__ import annotations

from dataclasses import dataclass

from fleetfed.cloud_coordinator.coordinator.modes.headers import HeaderRules
from fleetfed.shared.errors import RejectReason, RemoteProtocolError
from fleetfed.shared.secure.box import SealSecret
from fleetfed.shared.secure.masking import binding_of, body_size, mask_key, open_seed
from fleetfed.shared.wire.envelope import SignedHeader, digest
from fleetfed.shared.wire.masking import SecureAggregation
from fleetfed.shared.wire.update import SECURE_MODE_CODE, UpdateExtension


@dataclass(frozen=True, kw_only=True)
class MaskedHeaderRules(HeaderRules):
    """The rules for the update headers of a secure round.

    Attributes:
        secure: The plan's settings for masks.
        secret: The secret of the round.
    """

    secure: SecureAggregation
    secret: SealSecret

    def check_shape(self, header: SignedHeader, extension: UpdateExtension) -> None:
        """Check that an update is masked as the plan specifies, with a sealed seed for each recipient."""
        fields = header.fields
        shape = (extension.mode, len(extension.boxes), fields.body_size, fields.raw_size)
        size = body_size(self.layout.n_words)
        expected_shape = (SECURE_MODE_CODE, 2, size, size)
        if shape != expected_shape or fields.compressed:
            detail = f"the update is masked as {shape}, but the plan requires {expected_shape}"
            raise RemoteProtocolError(RejectReason.WRONG_SHAPE, detail)

    def open_seed(self, header: SignedHeader) -> tuple[bytes, bytes]:
        """Return the hash of an update's mask seed and the key of its mask."""
        seed = open_seed(header, self.secret)
        return digest(b"ff-seed" + seed), mask_key(seed, binding_of(header))
