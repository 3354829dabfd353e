"""The files that an invitation brings to a server or an operator, made without a key directory."""

from __future__ import annotations

from dataclasses import replace
from typing import Any

from fleetfed.shared.trust.certificates import Certificate, Role, issue
from fleetfed.shared.trust.keys import SigningKey

AUTHORITY = SigningKey.from_seed(b"a" * 32)
STRANGER = SigningKey.from_seed(b"s" * 32)
CA = b"the CA's certificate"
_SEED = b"m" * 32
_TLS = {
    "identity/signing.key": _SEED,
    "identity/tls/ca.pem": CA,
    "identity/tls/cert.pem": b"certificate",
    "identity/tls/key.pem": b"key",
}


def invited_files(service: str, *, issuer: SigningKey = AUTHORITY, **changes: Any) -> dict[str, bytes]:
    """Return the required files of the member ``m-1`` of ``fleet``, with ``changes`` to its certificate."""
    if service == "broker":
        return {**_TLS, "identity/tls/crl.pem": b"list"}
    certificate = Certificate(
        serial=1,
        role=Role[service.upper()],
        fleet="fleet",
        id="m-1",
        site="north",
        not_before=0,
        not_after=1,
        public_key=SigningKey.from_seed(_SEED).public,
    )
    sites = {"identity/trust/sites.bin": b"sites"} if service == "coordinator" else {}
    return {
        **_TLS,
        **sites,
        "identity/fleet.toml": f'authority = "{AUTHORITY.public.hex()}"\n'.encode(),
        "identity/certificate.bin": issue(replace(certificate, **changes), issuer),
        "identity/trust/root.json": b"root",
        "identity/trust/bundle.bin": b"bundle",
    }
