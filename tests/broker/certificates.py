"""A temporary TLS authority for broker tests."""

from __future__ import annotations

import ssl
from pathlib import Path

from cryptography.hazmat.primitives.serialization import Encoding

from fleetfed.cloud_coordinator.authority.keys.tls_authority import RevokedCertificate, TlsAuthority, new_key, write_key
from fleetfed.shared.clock import unix_ms
from fleetfed.shared.mqtt.tls import TlsFiles


class Authority:
    """Issues certificates into ``directory``; `crl` revokes them."""

    def __init__(self, directory: Path, name: str = "test") -> None:
        self.directory = directory
        self.ca = directory / "ca.pem"
        self._authority = TlsAuthority.create(self.ca, directory / "ca.key", "demo", name, now=unix_ms(), devices=False)
        self._serials: dict[str, int] = {}

    def issue(self, name: str, *, server: bool = False) -> tuple[Path, Path]:
        """Write ``{name}.pem`` and ``{name}.key`` with the common name ``name``."""
        cert, path = self.directory / f"{name}.pem", self.directory / f"{name}.key"
        if not cert.exists():
            key, hosts = new_key(), ["localhost", "127.0.0.1"] if server else []
            certificate = self._authority.issue(name, "test", key.public_key(), now=unix_ms(), days=2, hosts=hosts)
            self._serials[name] = certificate.serial_number
            cert.write_bytes(certificate.public_bytes(Encoding.PEM))
            write_key(path, key)
        return cert, path

    def crl(self, *revoked: str) -> Path:
        """Write ``crl.pem``, which revokes the certificates of these names."""
        now, path = unix_ms(), self.directory / "crl.pem"
        entries = [RevokedCertificate(self._serials[name], now) for name in revoked]
        path.write_bytes(self._authority.revocation_list(entries, now=now))
        return path

    def server_files(self, crl: Path | None = None) -> TlsFiles:
        """Return the broker's TLS files."""
        cert, key = self.issue("broker", server=True)
        return TlsFiles(self.ca, cert, key, crl)

    def client_context(self, name: str | None) -> ssl.SSLContext:
        """Return the TLS context of client ``name``; ``None`` for a client without a certificate."""
        context = ssl.create_default_context(cafile=str(self.ca))
        if name is not None:
            context.load_cert_chain(*self.issue(name))
        return context
