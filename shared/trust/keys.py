"""Ed25519 keys (RFC 8032) as files that only their owner can read.

A file holds either the raw 32-byte seed, or two lines of text. Line 1 has the protection type and the public key. Line
2 has the encrypted seed or a PKCS#11 URI. See `fleetfed.shared.keystore`.
"""

from __future__ import annotations

import os
import re
import string
from collections.abc import Callable
from dataclasses import dataclass, field, replace
from functools import partial
from pathlib import Path
from typing import Final
from urllib.parse import quote

from nacl.exceptions import BadSignatureError
from nacl.signing import SigningKey as _SodiumSigningKey
from nacl.signing import VerifyKey as _SodiumVerifyKey

from fleetfed.shared.errors import ConfigError
from fleetfed.shared.system.files import write_atomic
from fleetfed.shared.wire.envelope import KeyId, key_id

_Sign = Callable[[bytes], bytes]

_SEED_BYTES = 32
_PROTECTED_KEY_PATTERN: Final = re.compile(rb"fleetfed-key (passphrase|pkcs11|tpm) ([0-9a-f]{64})\n([ -~]+)\n?")
_KEY_CHECK_MESSAGE: Final = b"fleetfed/1 key check"
CORRUPT_IDENTITY_REMEDY: Final = (
    "run `fleetfed join` with the invitation again, or restore the identity directory from a backup"
)


def is_key_file(data: bytes) -> bool:
    """Return whether data has the form in which `SigningKey.save` writes a key."""
    return len(data) == _SEED_BYTES or _PROTECTED_KEY_PATTERN.fullmatch(data) is not None


def unreadable_file_error(path: Path, error: OSError) -> ConfigError:
    """Return the error for a file of an identity that cannot be read."""
    remedy = CORRUPT_IDENTITY_REMEDY
    if isinstance(error, PermissionError):
        remedy = "make the user that runs this process the owner of the identity directory (`chown -R`)"
    return ConfigError(f"{path}: {error.strerror}; {remedy}")


@dataclass(slots=True, unsafe_hash=True)
class SigningKey:
    """An Ed25519 key pair; its seed never appears in a repr or a log.

    Attributes:
        public: the public key, 32 bytes.
    """

    public: bytes
    _stored: bytes = field(compare=False)
    _open: Callable[[], _Sign] = field(compare=False)
    _sign: _Sign | None = field(default=None, compare=False)

    def __repr__(self) -> str:
        return f"SigningKey({self.id.hex()})"

    @classmethod
    def generate(cls) -> SigningKey:
        """Return a new key from the operating system's randomness."""
        return cls.from_seed(os.urandom(_SEED_BYTES))

    @classmethod
    def from_seed(cls, seed: bytes) -> SigningKey:
        """Return the key derived from a 32-byte seed."""
        key = _SodiumSigningKey(seed)
        return cls(bytes(key.verify_key), seed, partial(_InMemorySigner, key), _InMemorySigner(key))

    @classmethod
    def open(cls, name: str) -> SigningKey:
        """Return the key that a PKCS#11 URI or a path names.

        Raises:
            ConfigError: there is no such key.
        """
        if not name.startswith("pkcs11:"):
            return cls.load(Path(name))
        from fleetfed.shared.keystore.hsm import TokenKey

        key = TokenKey(name)
        public = key.public()
        return cls(public, _encode("pkcs11", public, quote(name, safe=string.punctuation)), lambda: key.sign)

    @classmethod
    def load(cls, path: Path) -> SigningKey:
        """Read a key that `save` wrote. A passphrase, token or TPM is not needed until `unlock` or `sign`.

        Raises:
            ConfigError: the file is missing, not a key, or readable by others.
        """
        try:
            stored = path.read_bytes()
            mode = path.stat().st_mode
        except OSError as error:
            raise unreadable_file_error(path, error) from error
        if len(stored) == _SEED_BYTES:
            key = cls.from_seed(stored)
        elif match := _PROTECTED_KEY_PATTERN.fullmatch(stored):
            kind, public, data = (group.decode() for group in match.groups())
            key = cls(bytes.fromhex(public), stored, partial(_open_protected, kind, data, path))
        else:
            raise ConfigError(
                f"{path}: expected a key of {_SEED_BYTES} bytes, found {len(stored)}; {CORRUPT_IDENTITY_REMEDY}"
            )
        if mode & 0o077:
            raise ConfigError(f"{path}: other users can read this key; run `chmod 600 {path}`")
        return key

    def save(self, path: Path) -> None:
        """Write the key with its protection, readable by its owner alone; an existing file is replaced atomically."""
        write_atomic(path, self._stored, mode=0o600)

    def encrypted(self, secret: str) -> SigningKey:
        """Return this key, to be saved with a passphrase."""
        from fleetfed.shared.keystore import passphrase

        data = passphrase.encrypt(self._seed(), secret)
        return replace(self, _stored=_encode("passphrase", self.public, data.hex()))

    def sealed(self) -> SigningKey:
        """Return this key, to be saved in a form that only this machine's TPM can open."""
        from fleetfed.shared.keystore import tpm

        return replace(self, _stored=_encode("tpm", self.public, tpm.seal(self._seed()).hex()))

    def unlock(self) -> _Sign:
        """Get access to the private key, unless that has been done; return the function that signs.

        Raises:
            ConfigError: the passphrase, token or TPM is wrong or unavailable.
        """
        if self._sign is None:
            sign = self._open()
            if not is_valid_signature(self.public, _KEY_CHECK_MESSAGE, sign(_KEY_CHECK_MESSAGE)):
                raise ConfigError(
                    f"the private key does not match the public key {self.id.hex()}; {CORRUPT_IDENTITY_REMEDY}"
                )
            self._sign = sign
        return self._sign

    @property
    def is_encrypted(self) -> bool:
        """Whether the key's file has a passphrase."""
        match = _PROTECTED_KEY_PATTERN.fullmatch(self._stored)
        return match is not None and match[1] == b"passphrase"

    @property
    def needs_library(self) -> bool:
        """Whether signing loads a PKCS#11 library that the key's file names."""
        match = _PROTECTED_KEY_PATTERN.fullmatch(self._stored)
        return match is not None and match[1] == b"pkcs11"

    @property
    def id(self) -> KeyId:
        """The id of the public key."""
        return key_id(self.public)

    def sign(self, data: bytes) -> bytes:
        """Return the signature of ``data``, 64 bytes."""
        return self.unlock()(data)

    def _seed(self) -> bytes:
        sign = self.unlock()
        if not isinstance(sign, _InMemorySigner):
            raise ConfigError(
                f"key {self.id.hex()} is in a PKCS#11 token and is not exportable; change its PIN instead"
            )
        return bytes(sign.key)


@dataclass(frozen=True, slots=True, repr=False)
class _InMemorySigner:
    key: _SodiumSigningKey

    def __call__(self, data: bytes) -> bytes:
        return self.key.sign(data).signature


def _encode(kind: str, public: bytes, data: str) -> bytes:
    return f"fleetfed-key {kind} {public.hex()}\n{data}\n".encode()


def _open_protected(kind: str, data: str, path: Path) -> _Sign:
    # Imported late, because most members need no key store.
    if kind == "pkcs11":
        from fleetfed.shared.keystore.hsm import TokenKey

        return TokenKey(data).sign
    from fleetfed.shared.keystore import passphrase, tpm

    try:
        encrypted = bytes.fromhex(data)
    except ValueError as error:
        raise ConfigError(f"{path} is corrupt; restore it from a backup") from error
    return _InMemorySigner(_SodiumSigningKey((tpm.unseal if kind == "tpm" else passphrase.decrypt)(encrypted, path)))


def is_valid_signature(public_key: bytes, data: bytes, signature: bytes) -> bool:
    """Return whether ``signature`` (64 bytes) over ``data`` was made with the key whose public half is given."""
    try:
        _SodiumVerifyKey(public_key).verify(data, signature)
    except (BadSignatureError, ValueError):
        return False
    return True
