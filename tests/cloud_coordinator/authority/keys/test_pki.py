"""The fleet's two TLS authorities and their ledger; OpenSSL checks the certificates in real handshakes."""

from __future__ import annotations

import ssl
import stat
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import Any

import pytest
from cryptography import x509
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.x509.oid import ExtendedKeyUsageOID, NameOID

from fleetfed.cloud_coordinator.authority.keys.pki import BrokerPort, MemberRole, Pki
from fleetfed.shared.clock import DAY_MS, unix_ms
from fleetfed.shared.errors import ConfigError, LocalProtocolError, StorageError
from fleetfed.shared.mqtt.tls import TlsFiles, client_context

NOW = unix_ms()
TIME = datetime.fromtimestamp(NOW / 1000, UTC)


@pytest.fixture
def pki(tmp_path: Path) -> Pki:
    return Pki.create(tmp_path / "ca", "demo", now=NOW)


def handshake(
    pki: Pki,
    server: TlsFiles,
    client: TlsFiles,
    *,
    listener: BrokerPort = BrokerPort.SITE,
    host: str = "broker.example",
) -> str:
    """Connect ``client`` to ``server`` in memory; return the client's common name as the server sees it.

    Raises:
        ssl.SSLError: one of them rejected.
    """
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(server.cert, server.key)
    context.verify_mode = ssl.CERT_REQUIRED
    context.load_verify_locations(pki.bundle(listener))
    context.load_verify_locations(pki.crl(listener))
    context.verify_flags |= ssl.VerifyFlags.VERIFY_CRL_CHECK_LEAF
    to_server, to_client = ssl.MemoryBIO(), ssl.MemoryBIO()
    left = client_context(client).wrap_bio(to_client, to_server, server_hostname=host)
    right = context.wrap_bio(to_server, to_client, server_side=True)
    done = [False, False]
    while not all(done):
        for index, side in enumerate((left, right)):
            if not done[index]:
                try:
                    side.do_handshake()
                    done[index] = True
                except ssl.SSLWantReadError:
                    pass
    certificate: Any = right.getpeercert()
    names = dict(field[0] for field in certificate["subject"])
    name: str = names["commonName"]
    return name


def parsed(files: TlsFiles) -> x509.Certificate:
    return x509.load_pem_x509_certificate(files.cert.read_bytes())


def test_handshake_identifies_members_by_common_name(pki: Pki, tmp_path: Path) -> None:
    server = pki.issue("broker", MemberRole.BROKER, tmp_path / "broker", hosts=["broker.example"], now=NOW, days=90)
    for name, role in (("d-07", MemberRole.DEVICE), ("g-north", MemberRole.GATEWAY), ("alice", MemberRole.OPERATOR)):
        client = pki.issue(name, role, tmp_path / name, now=NOW, days=90)
        assert handshake(pki, server, client) == name


def test_cloud_listener_rejects_devices_even_with_full_chain(pki: Pki, tmp_path: Path) -> None:
    server = pki.issue("broker", MemberRole.BROKER, tmp_path / "broker", hosts=["broker.example"], now=NOW, days=90)
    gateway = pki.issue("g-north", MemberRole.GATEWAY, tmp_path / "g", now=NOW, days=90)
    device = pki.issue("d-07", MemberRole.DEVICE, tmp_path / "d", now=NOW, days=90)
    assert handshake(pki, server, gateway, listener=BrokerPort.CLOUD) == "g-north"
    with pytest.raises(ssl.SSLError):
        handshake(pki, server, device, listener=BrokerPort.CLOUD)
    device.cert.write_bytes(device.cert.read_bytes() + (pki.directory / "devices.crt").read_bytes())
    with pytest.raises(ssl.SSLError):
        handshake(pki, server, device, listener=BrokerPort.CLOUD)


def test_server_certificate_is_valid_only_for_its_hosts(pki: Pki, tmp_path: Path) -> None:
    server = pki.issue(
        "broker", MemberRole.BROKER, tmp_path / "broker", hosts=["broker.example", "10.0.0.5", "::1"], now=NOW, days=90
    )
    client = pki.issue("d-07", MemberRole.DEVICE, tmp_path / "d", now=NOW, days=90)
    for host in ("broker.example", "10.0.0.5", "::1"):
        handshake(pki, server, client, host=host)
    with pytest.raises(ssl.SSLCertVerificationError):
        handshake(pki, server, client, host="10.0.0.6")


def test_client_certificate_is_rejected_for_server_auth(pki: Pki, tmp_path: Path) -> None:
    client = pki.issue("broker", MemberRole.GATEWAY, tmp_path / "g", now=NOW, days=90)
    with pytest.raises(ssl.SSLCertVerificationError):
        handshake(pki, client, pki.issue("d-07", MemberRole.DEVICE, tmp_path / "d", now=NOW, days=90), host="broker")


def test_server_certificate_is_rejected_for_client_auth(pki: Pki, tmp_path: Path) -> None:
    server = pki.issue("broker", MemberRole.BROKER, tmp_path / "broker", hosts=["broker.example"], now=NOW, days=90)
    with pytest.raises(ssl.SSLError):
        handshake(pki, server, server)


def test_revoked_certificate_is_rejected_and_reissued_one_accepted(pki: Pki, tmp_path: Path) -> None:
    server = pki.issue("broker", MemberRole.BROKER, tmp_path / "broker", hosts=["broker.example"], now=NOW, days=90)
    old = pki.issue("d-07", MemberRole.DEVICE, tmp_path / "old", now=NOW, days=90)
    other = pki.issue("d-08", MemberRole.DEVICE, tmp_path / "other", now=NOW, days=90)
    assert handshake(pki, server, old) == "d-07"
    pki.revoke("d-07", now=NOW)
    assert [each.serial for each in pki.ledger.values() if each.revoked] == [parsed(old).serial_number]
    assert handshake(pki, server, old) == "d-07", "revocation acts through the list alone"
    new = pki.issue("d-07", MemberRole.DEVICE, tmp_path / "new", now=NOW, days=90)
    pki.write_crl(now=NOW)
    with pytest.raises(ssl.SSLError):
        handshake(pki, server, old)
    assert handshake(pki, server, new) == "d-07"
    assert handshake(pki, server, other) == "d-08"


def test_ledger_survives_reopening_and_a_torn_line(pki: Pki, tmp_path: Path) -> None:
    pki.issue("d-07", MemberRole.DEVICE, tmp_path / "1", now=NOW, days=90)
    pki.issue("g-1", MemberRole.GATEWAY, tmp_path / "2", now=NOW, days=90)
    pki.revoke("d-07", now=NOW)
    with (pki.directory / "ledger.jsonl").open("a") as file:
        file.write('{"issued": "12')
    again = Pki.open(pki.directory)
    assert again.ledger == pki.ledger
    assert [(each.name, each.revoked) for each in again.ledger.values()] == [("d-07", NOW), ("g-1", 0)]
    again.issue("d-08", MemberRole.DEVICE, tmp_path / "3", now=NOW, days=90)
    assert [each.name for each in Pki.open(pki.directory).ledger.values()] == ["d-07", "g-1", "d-08"]


def test_corrupt_ledger_raises_storage_error_with_line_number(pki: Pki, tmp_path: Path) -> None:
    pki.issue("d-07", MemberRole.DEVICE, tmp_path / "1", now=NOW, days=90)
    path = pki.directory / "ledger.jsonl"
    path.write_bytes(b"{}\n" + path.read_bytes())
    with pytest.raises(StorageError, match="line 1"):
        Pki.open(pki.directory)


def test_authorities_are_not_overwritten(pki: Pki) -> None:
    before = {path.name: path.read_bytes() for path in pki.directory.iterdir()}
    with pytest.raises(ConfigError, match="already"):
        Pki.create(pki.directory, "demo", now=NOW)
    assert {path.name: path.read_bytes() for path in pki.directory.iterdir()} == before


def test_keys_and_ledger_have_owner_only_permissions(pki: Pki, tmp_path: Path) -> None:
    pki.issue("d-07", MemberRole.DEVICE, tmp_path / "d", now=NOW, days=90)
    keys = [*pki.directory.glob("*.key"), tmp_path / "d" / "key.pem"]
    assert len(keys) == 3
    assert {stat.S_IMODE(path.stat().st_mode) for path in keys} == {0o600}
    assert stat.S_IMODE((pki.directory / "ledger.jsonl").stat().st_mode) == 0o600
    assert stat.S_IMODE(pki.directory.stat().st_mode) == 0o700


def test_certificate_has_expected_subject_validity_and_key_type(pki: Pki, tmp_path: Path) -> None:
    certificate = parsed(pki.issue("d-07", MemberRole.DEVICE, tmp_path / "d", now=NOW, days=30))
    subject = {each.oid: each.value for each in certificate.subject}
    assert subject[NameOID.COMMON_NAME] == "d-07"
    assert subject[NameOID.ORGANIZATION_NAME] == "demo"
    assert subject[NameOID.ORGANIZATIONAL_UNIT_NAME] == "device"
    usage = certificate.extensions.get_extension_for_class(x509.ExtendedKeyUsage).value
    assert list(usage) == [ExtendedKeyUsageOID.CLIENT_AUTH]
    assert not certificate.extensions.get_extension_for_class(x509.BasicConstraints).value.ca
    assert certificate.not_valid_before_utc <= TIME
    assert abs(certificate.not_valid_after_utc - TIME - timedelta(days=30)) < timedelta(seconds=2)
    key = certificate.public_key()
    assert isinstance(key, ec.EllipticCurvePublicKey)
    assert isinstance(key.curve, ec.SECP256R1)


def test_certificate_validity_is_capped_at_ca_expiry(tmp_path: Path) -> None:
    pki = Pki.create(tmp_path / "ca", "demo", now=NOW, days=10)
    certificate = parsed(pki.issue("d-07", MemberRole.DEVICE, tmp_path / "d", now=NOW, days=90))
    assert certificate.not_valid_after_utc <= TIME + timedelta(days=10)


def test_expired_certificate_is_dropped_from_the_crl(pki: Pki, tmp_path: Path) -> None:
    pki.issue("d-07", MemberRole.DEVICE, tmp_path / "d", now=NOW, days=1)
    pki.revoke("d-07", now=NOW)
    for later, count in ((NOW, 1), (NOW + 3 * DAY_MS, 0)):
        pki.write_crl(now=later)
        pem = pki.crl(BrokerPort.SITE).read_bytes()
        lists = [x509.load_pem_x509_crl(b"-----BEGIN" + part) for part in pem.split(b"-----BEGIN")[1:]]
        assert len(lists) == 2
        assert sum(len(each) for each in lists) == count


@pytest.mark.parametrize("name", ["", "D-1", "a/b", "a.b", "x" * 49])
def test_invalid_member_id_is_rejected(pki: Pki, tmp_path: Path, name: str) -> None:
    with pytest.raises(LocalProtocolError):
        pki.issue(name, MemberRole.DEVICE, tmp_path / "d", now=NOW, days=90)
    assert not (tmp_path / "d").exists()


def test_missing_ca_member_or_hosts_and_corrupt_key_raise_errors(pki: Pki, tmp_path: Path) -> None:
    with pytest.raises(ConfigError, match="infra"):
        Pki.open(tmp_path / "nowhere")
    with pytest.raises(LocalProtocolError, match="d-99"):
        pki.revoke("d-99", now=NOW)
    with pytest.raises(LocalProtocolError):
        pki.issue("broker", MemberRole.BROKER, tmp_path / "b", hosts=[], now=NOW, days=90)
    (pki.directory / "infra.key").write_text("garbage")
    with pytest.raises(StorageError, match="infra"):
        Pki.open(pki.directory)
