"""The authority's decisions about enrolled devices, which the hub reads from its ``authority/`` directory."""

from __future__ import annotations

from dataclasses import dataclass, replace
from pathlib import Path
from typing import Final

from fleetfed.cloud_coordinator.authority.enrollment.store import Device, Token
from fleetfed.cloud_coordinator.authority.keys.admissions import MOVES_FILE, Move, read_moves
from fleetfed.shared.clock import Milliseconds
from fleetfed.shared.errors import ConfigError, RemoteProtocolError, TooOldError
from fleetfed.shared.trust.certificates import SERIALS_PER_INVITATION
from fleetfed.shared.trust.identity import Identity
from fleetfed.shared.trust.verifier import Verifier
from fleetfed.shared.wire.envelope import KeyId, key_id, parse_header

REVOCATIONS_FILE: Final = "revocations.bin"
ISSUERS_FILE: Final = "issuers.bin"
"""The public keys of all enrollment services that the fleet has had, 32 bytes each."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Decisions:
    """The authority's revocations and moves. They take precedence over the device registry.

    Attributes:
        verifier: A verifier that holds the revocation list.
        signed_at: When that list was signed, in unix milliseconds.
        moves: The moved devices by ID.
        issuers: The public keys of this service and its predecessors.
    """

    verifier: Verifier
    signed_at: Milliseconds
    moves: dict[str, Move]
    issuers: dict[KeyId, bytes]

    def apply(self, device: Device) -> Device:
        """Return a registry device with its current site, and with ``revoked`` set if the authority revoked it."""
        move = self.moves.get(device.id)
        # Ignore a move whose serial is revoked: it is an outdated move from a restored key directory.
        if move and move.device.public_key == device.public_key and not self.verifier.is_revoked(move.device.serial):
            device = replace(device, site=move.device.site, serial=move.device.serial, admission=move.device.admission)
        if self.verifier.is_device_revoked(device.id, device.serial):
            device = replace(device, revoked=self.signed_at)
        return device

    def apply_to_token(self, token: Token) -> Token:
        """Return the token, marked as revoked if the authority has revoked it together with its devices."""
        if not token.revoked and self.verifier.is_revoked(token.number * SERIALS_PER_INVITATION):
            return replace(token, revoked=self.signed_at)
        return token


class DecisionFiles:
    """Reads `Decisions` again only when a file has changed, because a revocation list can have thousands of entries."""

    def __init__(self, directory: Path, identity: Identity) -> None:
        self._directory = directory
        self._identity = identity
        self._cached: tuple[list[tuple[int, int]], Decisions] | None = None

    def read(self) -> Decisions:
        """Return the current decisions.

        Raises:
            ConfigError: The revocation list is not signed by the authority, or is from a newer version.
            StorageError: The file of moves is corrupt.
        """
        paths = (self._directory / name for name in (REVOCATIONS_FILE, MOVES_FILE, ISSUERS_FILE))
        stats = [path.stat() for path in paths if path.exists()]
        stamps = [(stat.st_ino, stat.st_mtime_ns) for stat in stats]
        if self._cached is None or self._cached[0] != stamps:
            self._cached = stamps, self._load()
        return self._cached[1]

    def _load(self) -> Decisions:
        verifier = self._identity.verifier()
        signed = b""
        path = self._directory / REVOCATIONS_FILE
        if path.exists():
            signed = path.read_bytes()
            try:
                verifier.restore(signed, now=0)
            except TooOldError as error:
                raise ConfigError(f"cannot read the revocation list {path}: {error.detail}") from error
            except RemoteProtocolError as error:
                raise ConfigError(f"{path}: {error}; run `fleetfed keys publish`") from error
        if verifier.adopt(self._identity.revocations):
            signed = self._identity.revocations
        signed_at = max(1, parse_header(signed).fields.issued_at) if signed else 0
        path = self._directory / ISSUERS_FILE
        data = path.read_bytes() if path.exists() else b""
        keys = [data[start : start + 32] for start in range(0, len(data), 32)]
        return Decisions(
            verifier=verifier,
            signed_at=signed_at,
            moves=read_moves(self._directory),
            issuers={key_id(key): key for key in keys},
        )
