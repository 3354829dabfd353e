"""Covers `fleetfed keys add-ca`, with both real brokers."""

from __future__ import annotations

import asyncio
import contextlib
import ssl
from pathlib import Path

import pytest
from cryptography.hazmat.primitives.serialization import Encoding
from fleetfed_testing.mosquitto import MosquittoProcess

from fleetfed.broker.config import BrokerConfig
from fleetfed.broker.embedded.server import EmbeddedBroker
from fleetfed.cli.app import run
from fleetfed.cloud_coordinator.authority.keys.keyring import Keyring, NewMember
from fleetfed.cloud_coordinator.authority.keys.pki import BrokerPort, MemberRole
from fleetfed.cloud_coordinator.authority.keys.tls_authority import RevokedCertificate, TlsAuthority, new_key, write_key
from fleetfed.shared.clock import DAY_MS, unix_ms
from fleetfed.shared.mqtt.tls import TlsFiles, client_context

CONNECT, ACCEPTED = b"\x10\x0f\x00\x04MQTT\x04\x02\x00\x3c\x00\x03d-1", b"\x20\x02\x00\x00"


def company(path: Path, name: str, age: int = 0) -> TlsAuthority:
    return TlsAuthority.create(
        path / f"{name}.pem", path / f"{name}.key", "acme", "it", now=unix_ms() - age, days=7, devices=False
    )


def add_ca(path: Path, crl: bytes) -> int:
    (path / "acme.crl").write_bytes(crl)
    return run(f"keys add-ca acme --chain {path}/acme.pem --crl {path}/acme.crl --keys {path}/keys".split())


@pytest.mark.long_cases
@pytest.mark.parametrize(
    "engine", [EmbeddedBroker, pytest.param(MosquittoProcess, marks=pytest.mark.needs("mosquitto"))]
)
async def test_broker_accepts_external_ca_certificate_until_revoked(tmp_path: Path, engine: type) -> None:
    now, acme, key = unix_ms(), company(tmp_path, "acme"), new_key()
    keyring = Keyring.create(tmp_path / "keys", "demo", now=now)
    keyring.issue([NewMember(id="broker", role=MemberRole.BROKER, hosts=("127.0.0.1",))], now=now)
    tls, certificate = (
        keyring.identity_directory("broker") / "tls",
        acme.issue("d-1", "it", key.public_key(), now=now, days=1),
    )
    client = TlsFiles(tmp_path / "keys" / "tls" / "infra.crt", tmp_path / "d.crt", tmp_path / "d.key")
    client.cert.write_bytes(certificate.public_bytes(Encoding.PEM))
    write_key(client.key, key)

    async def accepted(port: BrokerPort = BrokerPort.SITE) -> bool:
        bundle = tmp_path / "keys" / "tls" / f"bundle-{port}.crt"
        files = TlsFiles(bundle, tls / "cert.pem", tls / "key.pem", keyring.crl_file(port))
        broker = engine(BrokerConfig(host="127.0.0.1", port=0, tls=files, acl_file=acl))
        await broker.start()
        try:
            reader, writer = await asyncio.open_connection("127.0.0.1", broker.port, ssl=client_context(client))
            with contextlib.closing(writer):
                writer.write(CONNECT)
                return await reader.read(4) == ACCEPTED
        except (ssl.SSLError, ConnectionError):
            return False
        finally:
            await broker.stop()

    acl = tmp_path / "acl"
    acl.write_text("user d-1\ntopic read a\n")
    assert not await accepted()
    assert add_ca(tmp_path, acme.revocation_list([], now=now)) == 0
    assert [(each.name, round((each.at - now) / DAY_MS)) for each in keyring.expiries()] == [("acme", 7)]
    keyring.write_crl(now=now)
    assert await accepted()
    assert not await accepted(BrokerPort.CLOUD)
    assert add_ca(tmp_path, acme.revocation_list([RevokedCertificate(certificate.serial_number, now)], now=now)) == 0
    assert not await accepted()


def test_invalid_external_crl_is_rejected_without_changes(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    now, acme = unix_ms() - 8 * DAY_MS, company(tmp_path, "acme", age=8 * DAY_MS)
    keyring = Keyring.create(tmp_path / "keys", "demo", now=now)
    before = keyring.crl_file().read_bytes()
    for crl, message in (
        (b"text", "is not a revocation list"),
        (company(tmp_path, "twin").revocation_list([], now=now), "was not signed by"),
        (acme.revocation_list([], now=now), "is valid only until"),
    ):
        assert add_ca(tmp_path, crl) == 2
        assert message in " ".join(capsys.readouterr().err.split())
    assert keyring.crl_file().read_bytes() == before
    assert not (tmp_path / "keys" / "tls" / "external").exists()
