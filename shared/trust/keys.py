"""Ed25519 keys (RFC 8032) as files that only their owner can read."""

from __future__ import annotations

from dataclasses import dataclass
from pathlib import Path
from typing import Final

from nacl.exceptions import BadSignatureError
from nacl.signing import SigningKey as _SodiumSigningKey
from nacl.signing import VerifyKey as _SodiumVerifyKey

from fleetfed.shared.errors import ConfigError
from fleetfed.shared.system.files import write_atomic
from fleetfed.shared.wire.envelope import KeyId, key_id

_SEED_SIZE = 32
ISSUE_AGAIN: Final = "issue the identity again with `fleetfed keys issue`"
"""The remedy for a corrupt identity."""


def unreadable(path: Path, error: OSError) -> ConfigError:
    """Return the error for a file of an identity that cannot be read."""
    remedy = "create it with `fleetfed keys issue`"
    if isinstance(error, PermissionError):
        remedy = "make the user that runs this process the owner of the identity directory (`chown -R`)"
    return ConfigError(f"{path}: {error.strerror}; {remedy}")


@dataclass(frozen=True, slots=True)
class SigningKey:
    """An Ed25519 key pair; its seed never appears in a repr or a log."""

    _key: _SodiumSigningKey

    def __repr__(self) -> str:
        return f"SigningKey({self.id.hex()})"

    @classmethod
    def generate(cls) -> SigningKey:
        """Return a new key from the operating system's randomness."""
        return cls(_SodiumSigningKey.generate())

    @classmethod
    def from_seed(cls, seed: bytes) -> SigningKey:
        """Return the key derived from a 32-byte seed."""
        return cls(_SodiumSigningKey(seed))

    @classmethod
    def load(cls, path: Path) -> SigningKey:
        """Read a key that `save` wrote.

        Raises:
            ConfigError: it is missing, not a key, or readable by others.
        """
        try:
            seed = path.read_bytes()
            mode = path.stat().st_mode
        except OSError as error:
            raise unreadable(path, error) from error
        if len(seed) != _SEED_SIZE:
            raise ConfigError(f"{path}: expected a key of {_SEED_SIZE} bytes, found {len(seed)}; {ISSUE_AGAIN}")
        if mode & 0o077:
            raise ConfigError(f"{path}: other users can read this key; run `chmod 600 {path}`")
        return cls.from_seed(seed)

    def save(self, path: Path) -> None:
        """Write the seed, readable by its owner alone; an existing file is replaced atomically."""
        write_atomic(path, bytes(self._key), mode=0o600)

    @property
    def public(self) -> bytes:
        """The public key, 32 bytes."""
        return bytes(self._key.verify_key)

    @property
    def id(self) -> KeyId:
        """The id of the public key."""
        return key_id(self.public)

    def sign(self, data: bytes) -> bytes:
        """Return the signature of ``data``, 64 bytes."""
        return self._key.sign(data).signature


def signature_is_good(public_key: bytes, data: bytes, signature: bytes) -> bool:
    """Return whether ``signature`` (64 bytes) over ``data`` was made with the key whose public half is given."""
    try:
        _SodiumVerifyKey(public_key).verify(data, signature)
    except (BadSignatureError, ValueError):
        return False
    return True
