"""Bind secrets to one TPM 2.0, with the programs of tpm2-tools. ``TPM2TOOLS_TCTI`` selects the TPM.

TPMs do not implement Ed25519, so a device's seed is sealed, and the device signs in software.
Every function raises `ConfigError` if a program is missing or fails.
"""

from __future__ import annotations

import ssl
import subprocess
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Final

from fleetfed.shared.errors import ConfigError

TOKEN_SEPARATOR: Final = ".tpm-"  # noqa: S105 - not a password
"""Precedes the encrypted secret in an enrollment token for one TPM."""
_KEY_ATTRIBUTES: Final = "fixedtpm|fixedparent|userwithauth|noda"
"""Without ``noda``, the TPM counts each power cut as a wrong password, and eventually locks the key."""
_CREATE_PRIMARY_COMMAND: Final = (
    f"createprimary -C o -G ecc256:aes128cfb -a {_KEY_ATTRIBUTES}|sensitivedataorigin|restricted|decrypt -c parent"
)
"""The TPM derives the same key each time, so no key has to be stored in the TPM."""
_COMMAND_TIMEOUT_SECONDS: Final = 300


def seal(seed: bytes) -> bytes:
    """Return ``seed`` in a form that only this TPM can unseal."""
    with _workspace() as directory:
        _run(
            directory,
            "seal the key",
            _CREATE_PRIMARY_COMMAND,
            f"create -C parent -a {_KEY_ATTRIBUTES} -i - -u public -r private",
            data=seed,
        )
        return (directory / "public").read_bytes() + (directory / "private").read_bytes()


def unseal(sealed: bytes, path: Path) -> bytes:
    """Return the seed that `seal` sealed for the key file at ``path``."""
    end = 2 + int.from_bytes(sealed[:2])
    with _workspace(public=sealed[:end], private=sealed[end:]) as directory:
        load = "load -C parent -u public -r private -c seed"
        return _run(
            directory, f"unseal {path}, which only its own TPM can do", _CREATE_PRIMARY_COMMAND, load, "unseal -c seed"
        )


def describe() -> str:
    """Return the name of this TPM's storage key in hex, followed by its RSA endorsement certificate in PEM."""
    with _workspace() as directory:
        steps = _CREATE_PRIMARY_COMMAND, "readpublic -c parent -n name", "nvread 0x1c00002 -o certificate"
        _run(directory, "read the endorsement certificate", *steps)
        name = (directory / "name").read_bytes()
        der = (directory / "certificate").read_bytes()
        # Some manufacturers pad the certificate, so cut it to the length in its DER header.
        return f"{name.hex()}\n{ssl.DER_cert_to_PEM_cert(der[: 4 + int.from_bytes(der[2:4])])}"


def wrap(secret: bytes, endorsement_key: bytes, name: bytes) -> bytes:
    """Encrypt a secret for the TPM with this endorsement key (PEM) and storage key. This needs no TPM."""
    with _workspace(key=endorsement_key) as directory:
        command = f"makecredential -T none -G rsa -u key -s - -n {name.hex()} -o wrapped"
        _call(directory, "encrypt the token", command, secret)
        return (directory / "wrapped").read_bytes()


def unwrap(wrapped: bytes) -> bytes:
    """Return the secret that `wrap` encrypted for this TPM."""
    with _workspace(wrapped=wrapped) as directory:
        action = "decrypt the token, which only the TPM that it was created for can do"
        _run(
            directory,
            action,
            _CREATE_PRIMARY_COMMAND,
            "createek -G rsa -c ek",
            "startauthsession --policy-session -S session",
        )
        try:
            activate = "activatecredential -c parent -C ek -i wrapped -o secret -P session:session"
            _run(directory, action, "policysecret -S session -c e", activate)
        finally:
            _call(directory, action, "flushcontext session", check=False)
        return (directory / "secret").read_bytes()


@contextmanager
def _workspace(**files: bytes) -> Iterator[Path]:
    with tempfile.TemporaryDirectory(prefix="fleetfed-tpm-") as directory:
        for name, data in files.items():
            Path(directory, name).write_bytes(data)
        yield Path(directory)


def _run(directory: Path, action: str, *commands: str, data: bytes = b"") -> bytes:
    """Run commands on the TPM; return the output of the last one."""
    output = b""
    for command in commands:
        try:
            output = _call(directory, action, command, data)
        finally:
            # Flush loaded objects: a TPM may hold only three, and without a resource manager they outlive the program.
            _call(directory, action, "flushcontext -t", check=False)
    return output


def _call(directory: Path, action: str, command: str, data: bytes = b"", *, check: bool = True) -> bytes:
    argv = f"tpm2_{command}".split()
    try:
        process = subprocess.run(
            argv, cwd=directory, input=data, capture_output=True, timeout=_COMMAND_TIMEOUT_SECONDS, check=False
        )
    except (OSError, subprocess.TimeoutExpired) as error:
        raise ConfigError(f"cannot {action}: {error}. Check that tpm2-tools is installed") from error
    if check and process.returncode:
        detail = "; ".join(process.stderr.decode(errors="replace").strip().splitlines()[-2:])
        raise ConfigError(
            f"cannot {action}. {argv[0]} reports: {detail}. Check that this user can access the right TPM"
        )
    return process.stdout
