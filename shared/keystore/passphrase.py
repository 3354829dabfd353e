"""Encrypt a seed with a passphrase: Argon2id derives the key, and XSalsa20-Poly1305 encrypts."""

from __future__ import annotations

import getpass
import os
import sys
from pathlib import Path
from typing import Final

from nacl.exceptions import CryptoError
from nacl.pwhash import argon2id
from nacl.secret import SecretBox

from fleetfed.shared.errors import ConfigError

FILE_ENV_VARIABLE: Final = "FLEETFED_PASSPHRASE_FILE"
"""The environment variable that names a file with the passphrase, for scripts."""
_ARGON2_PASSES = 3
_ARGON2_MEMORY_BYTES = 256 << 20
"""libsodium's moderate limits. Changing them would make existing key files unreadable."""


def encrypt(seed: bytes, passphrase: str) -> bytes:
    """Return the salt, followed by the encrypted seed."""
    salt = os.urandom(argon2id.SALTBYTES)
    return salt + _box(passphrase, salt).encrypt(seed)


def decrypt(data: bytes, path: Path) -> bytes:
    """Ask for the passphrase of the key file at ``path``, and return its seed.

    Raises:
        ConfigError: the passphrase is wrong or unavailable.
    """
    passphrase = ask(f"the passphrase of {path}", os.environ.get(FILE_ENV_VARIABLE), f"set {FILE_ENV_VARIABLE}")
    try:
        return _box(passphrase, data[: argon2id.SALTBYTES]).decrypt(data[argon2id.SALTBYTES :])
    except CryptoError as error:
        raise ConfigError(f"cannot decrypt {path}: the passphrase is wrong, or the file is corrupt") from error


def choose(file: str | None) -> str:
    """Return a new passphrase, which is read from ``file`` or typed twice.

    Raises:
        ConfigError: the passphrase is empty or unavailable, or the two entries differ.
    """
    first, second = (
        ask(description, file, "pass it in a file") for description in ("a new passphrase", "the new passphrase again")
    )
    if first != second:
        raise ConfigError("the two passphrases differ; run the command again")
    return first


def ask(description: str, file: str | None, remedy: str) -> str:
    """Return the first line of ``file``. Without a file, ask for the secret on the terminal.

    Raises:
        ConfigError: the secret is empty, the file is unreadable, or there is no terminal.
    """
    if not file and not sys.stdin.isatty():
        raise ConfigError(f"cannot ask for {description} without a terminal; {remedy}")
    try:
        secret = (
            Path(file).read_text("utf-8-sig").partition("\n")[0] if file else getpass.getpass(f"Enter {description}: ")
        )
    except (OSError, UnicodeError) as error:
        raise ConfigError(f"cannot read {description}: {error}") from error
    if not secret:
        raise ConfigError(f"{description} must not be empty")
    return secret


def _box(passphrase: str, salt: bytes) -> SecretBox:
    return SecretBox(argon2id.kdf(SecretBox.KEY_SIZE, passphrase.encode(), salt, _ARGON2_PASSES, _ARGON2_MEMORY_BYTES))
