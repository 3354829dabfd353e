"""What the invitation of a server or an operator may contain: credentials, addresses and the first model.

Anybody can generate a key and sign an invitation. So these rules also bind the signer: no file can be imported or run,
and no setting names a program, or a path other than the fixed ones.
"""

from __future__ import annotations

import re
import tomllib
from collections.abc import Iterator, Mapping
from typing import Any, Final

from fleetfed.shared.errors import ConfigError, RemoteProtocolError
from fleetfed.shared.trust import certificates
from fleetfed.shared.trust.certificates import OPERATORS, Role
from fleetfed.shared.trust.keys import SigningKey

DATA_SUFFIXES: Final = (".npz", ".npy", ".csv", ".tsv", ".txt", ".jsonl", ".ndjson", ".parquet", ".gz")
"""The suffixes that a validation set keeps. Its directory is on Python's search path, so none can be imported."""
NAME: Final = r"[A-Za-z0-9_-][A-Za-z0-9_.@-]*"
"""The pattern of an ID or a site. It cannot leave a directory, or control a terminal."""

_SEED_SIZE: Final = 32
_MODEL: Final = r"model\.(tflite|safetensors)"
_VALIDATION: Final = f"validation({'|'.join(map(re.escape, DATA_SUFFIXES))})*"
_TLS: Final = ("identity/signing.key", "identity/tls/ca.pem", "identity/tls/cert.pem", "identity/tls/key.pem")
_MEMBER: Final = (
    *_TLS,
    "identity/fleet.toml",
    "identity/certificate.bin",
    "identity/trust/root.json",
    "identity/trust/bundle.bin",
)
_REQUIRED_FILES: Final = {
    "enroller": _MEMBER,
    "broker": (*_TLS, "identity/tls/crl.pem"),
    "coordinator": _MEMBER,
    "gateway": _MEMBER,
    "operator": _MEMBER,
}
_REVOCATIONS: Final = r"identity/trust/revocations\.bin"
_OTHER_FILES: Final = {
    "enroller": (
        _REVOCATIONS,
        r"authority/(bundle-site\.crt|crl-site\.pem|network\.toml)",
        r"authority/(issuers|moves|revocations)\.bin",
        rf"authority/inventory(-{NAME})?\.toml",
    ),
    "gateway": (_REVOCATIONS,),
    "coordinator": (
        _REVOCATIONS,
        r"identity/trust/(snapshot|timestamp)(\.[0-9]+)?\.key",
        _MODEL,
        r"model\.card",
        _VALIDATION,
    ),
    "operator": (
        _REVOCATIONS,
        rf"identity/tls/slots/{NAME}\.pem",
    ),
}

_HOST: Final = r"[\w.:-]+"
_URL: Final = r"https://[\w.:\[\]-]+"
_SERVER: Final = {"identity": "identity", "state": "state"}
_BROKER: Final = {"broker.host": _HOST, "broker.port": int}
_SETTINGS: Final[dict[str, dict[str, Any]]] = {
    "enroller": {**_SERVER, "authority": "authority", "port": int},
    "broker": {**_SERVER, "hub": _URL, "every": float, "port": int},
    "coordinator": {
        **_SERVER,
        **_BROKER,
        "model.file": _MODEL,
        "validation.path": _VALIDATION,
        "rounds.aggregation.mode": "plain",
        "rounds.aggregation.minimum_cohort": int,
    },
    "gateway": {
        **_SERVER,
        **_BROKER,
        "upstream.site": NAME,
        "upstream.broker.host": _HOST,
        "upstream.broker.port": int,
    },
    "operator": {"identity": "identity", "hub": _URL, **_BROKER},
}
"""For each setting, the pattern of its string or the type of its number."""
_ROLES: Final = {
    "enroller": {Role.ENROLLER},
    "coordinator": {Role.COORDINATOR},
    "gateway": {Role.GATEWAY},
    "operator": set(OPERATORS),
}


def rejected(reason: str) -> ConfigError:
    """Return the error for an invitation that `fleetfed invite` cannot have written."""
    return ConfigError(f"the invitation {reason}. Do not use it, and ask the operator for a new one")


def required_files(service: str) -> tuple[str, ...]:
    """Return the files without which a server or an operator has no identity."""
    return _REQUIRED_FILES[service]


def check_files(service: str, files: Mapping[str, bytes]) -> None:
    """Raise `ConfigError` unless an invitation may bring this service, with exactly these files."""
    if service not in _REQUIRED_FILES:
        raise rejected(f"has files for the service {service!r}, but only {', '.join(_REQUIRED_FILES)} can have any")
    for name, data in files.items():
        is_listed = any(re.fullmatch(pattern, name) for pattern in _OTHER_FILES.get(service, ()))
        if not is_listed and name not in _REQUIRED_FILES[service]:
            raise rejected(f"contains the unsafe file name {name!r}")
        # Any other key file can name a PKCS#11 library, which the service would load.
        if name.endswith(".key") and len(data) != _SEED_SIZE:
            raise rejected(f"has {len(data)} bytes in {name}, but a key has {_SEED_SIZE}")
    for name in _REQUIRED_FILES[service]:
        if name not in files:
            raise rejected(f"lacks the file {name}")


def check_settings(service: str, text: str) -> None:
    """Raise `ConfigError` unless an invitation may give the service these settings."""
    for name, value in flattened(_parse(text.encode(), "settings")):
        rule = _SETTINGS[service].get(name)
        if isinstance(rule, str):
            is_allowed = isinstance(value, str) and re.fullmatch(rule, value) is not None
        else:
            is_allowed = type(value) is rule
        if not is_allowed:
            raise rejected(f"sets {service}.{name} to {value!r}, which `fleetfed invite` never does")


def check_identity(service: str, files: Mapping[str, bytes], *, fleet: str, member: str, authority: bytes) -> None:
    """Raise `ConfigError` unless ``authority`` has certified the identity in ``files`` as this member and service."""
    if service == "broker":
        # A broker has only a TLS certificate.
        return
    table = _parse(files["identity/fleet.toml"], "fleet.toml")
    if table.get("authority") != authority.hex() or "issuer" in table:
        raise rejected(f"has an identity for {member} that trusts another authority than its signer")
    try:
        certificate = certificates.verify(files["identity/certificate.bin"], authority)
    except RemoteProtocolError as error:
        raise rejected(f"has a certificate for {member} that its signer has not issued") from error
    key = SigningKey.from_seed(files["identity/signing.key"])
    is_own = (certificate.fleet, certificate.id, certificate.public_key) == (fleet, member, key.public)
    if not is_own or certificate.role not in _ROLES[service]:
        raise rejected(f"has a certificate that is not for the {service} {member}")


def flattened(table: Mapping[str, Any], prefix: str = "") -> Iterator[tuple[str, Any]]:
    """Yield each value of nested tables with its dotted name. An empty table counts as a value."""
    for key, value in table.items():
        if isinstance(value, dict) and value:
            yield from flattened(value, f"{prefix}{key}.")
        else:
            yield prefix + key, value


def _parse(data: bytes, what: str) -> dict[str, Any]:
    try:
        return tomllib.loads(data.decode())
    except (ValueError, RecursionError) as error:
        raise rejected(f"has invalid TOML in its {what}") from error
