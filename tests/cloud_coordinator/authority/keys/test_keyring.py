"""The key directory: issued identities load, connect and can be revoked; nothing is ever overwritten."""

from __future__ import annotations

import json
import shutil
import socket
import ssl
import stat
import threading
from dataclasses import asdict
from pathlib import Path
from typing import Any

import pytest
from cryptography import x509
from fleetfed_testing.key_directory import NOW, device

from fleetfed.broker.embedded.tls import server_context
from fleetfed.cloud_coordinator.authority.keys.keyring import Keyring, NewMember
from fleetfed.cloud_coordinator.authority.keys.pki import MemberRole
from fleetfed.cloud_coordinator.authority.keys.provision import make_trust
from fleetfed.shared.audit.log import LOG_FILE_NAME, read_log
from fleetfed.shared.clock import DAY_MS, unix_ms
from fleetfed.shared.errors import ConfigError, RejectReason, RemoteProtocolError, StorageError
from fleetfed.shared.mqtt.tls import TlsFiles, client_context
from fleetfed.shared.mqtt.tls import TlsFiles as BrokerTls
from fleetfed.shared.trust.certificates import SERIALS_PER_INVITATION, Role
from fleetfed.shared.trust.identity import Identity
from fleetfed.shared.trust.verifier import Verifier
from fleetfed.shared.wire.envelope import MessageKind, decode_message
from fleetfed.shared.wire.messages import Revocations
from fleetfed.shared.wire.revocations import short_list


@pytest.fixture
def keyring(tmp_path: Path) -> Keyring:
    return Keyring.create(tmp_path / "keys", "demo", now=unix_ms())


def tls_files(keyring: Keyring, member: str) -> TlsFiles:
    directory = keyring.identity_directory(member) / "tls"
    return TlsFiles(directory / "ca.pem", directory / "cert.pem", directory / "key.pem")


def test_issued_identity_loads_and_its_certificate_verifies(keyring: Keyring) -> None:
    keyring.issue([device("d-01"), NewMember(id="op", role=MemberRole.OPERATOR, owner="ward-3")], now=unix_ms())
    make_trust(keyring, now=unix_ms())
    one = Identity.load(keyring.identity_directory("d-01"), role=Role.DEVICE)
    two = Identity.load(keyring.identity_directory("op"), role=Role.OPERATOR)
    assert (one.certificate.site, two.certificate.site, two.certificate.owner) == ("north", "_", "ward-3")
    assert one.certificate.serial != two.certificate.serial
    assert two.verifier().certificate(one.encoded_certificate, now=unix_ms()).id == "d-01"


def test_private_files_are_readable_by_their_owner_alone(keyring: Keyring) -> None:
    keyring.issue([device("d-01")], now=unix_ms())
    directory = keyring.identity_directory("d-01")
    private = [keyring.directory / "authority.key", directory / "signing.key", directory / "tls" / "key.pem"]
    assert [stat.S_IMODE(path.stat().st_mode) for path in private] == [0o600] * 3


def test_tls_works_between_issued_broker_and_member(keyring: Keyring) -> None:
    keyring.issue([NewMember(id="broker", role=MemberRole.BROKER, hosts=("localhost",)), device("d-01")], now=unix_ms())
    assert handshake(keyring, "d-01") == "d-01"


def test_a_revoked_member_fails_the_handshake_and_the_verifier(keyring: Keyring) -> None:
    keyring.issue([device("d-01"), device("d-02")], now=unix_ms())
    make_trust(keyring, now=unix_ms())
    keyring.revoke(["d-01"], now=unix_ms())
    keyring.issue([NewMember(id="broker", role=MemberRole.BROKER, hosts=("localhost",))], now=unix_ms())
    with pytest.raises(ssl.SSLError):
        handshake(keyring, "d-01")
    assert handshake(keyring, "d-02") == "d-02"

    encoded = keyring.revocations()
    assert encoded is not None
    verifier = Identity.load(keyring.identity_directory("d-02")).verifier()
    news, _, signer = verifier.open(encoded, Revocations, kind=MessageKind.REVOCATIONS, now=unix_ms())
    assert signer.role is Role.AUTHORITY
    assert verifier.revoke(news)
    revoked = Identity.load(keyring.identity_directory("d-01"))
    with pytest.raises(RemoteProtocolError) as caught:
        verifier.certificate(revoked.encoded_certificate, now=unix_ms())
    assert caught.value.reason is RejectReason.REVOKED


def handshake(keyring: Keyring, member: str) -> str:
    """Return the common name that a broker sees; raise the error that the client sees."""
    broker = keyring.identity_directory("broker") / "tls"
    server = server_context(BrokerTls(broker / "ca.pem", broker / "cert.pem", broker / "key.pem", broker / "crl.pem"))
    client = client_context(tls_files(keyring, member))
    ours, theirs = socket.socketpair()
    seen: list[str] = []

    def serve() -> None:
        with theirs:
            try:
                with server.wrap_socket(theirs, server_side=True) as secure:
                    certificate: Any = secure.getpeercert()
                    subject = certificate["subject"]
                    seen.extend(value for part in subject for name, value in part if name == "commonName")
                    secure.sendall(b"!")
            except ssl.SSLError:
                pass

    thread = threading.Thread(target=serve)
    thread.start()
    try:
        with ours, client.wrap_socket(ours, server_hostname="localhost") as secure:
            assert secure.recv(1) == b"!"
    finally:
        thread.join()
    return seen[0]


def test_each_revocation_extends_the_list_and_bumps_its_version(keyring: Keyring) -> None:
    keyring.issue([device(f"d-{n}") for n in range(3)], now=unix_ms())
    make_trust(keyring, now=unix_ms())
    verifier = Identity.load(keyring.identity_directory("d-2")).verifier()
    versions = []
    for name in ("d-0", "2"):
        keyring.revoke([name], now=unix_ms())
        encoded = keyring.revocations()
        assert encoded is not None
        news, _, _ = verifier.open(encoded, Revocations, kind=MessageKind.REVOCATIONS, now=unix_ms())
        assert verifier.revoke(news)
        versions.append((news.version, news.serials))
    assert versions == [(1, (1,)), (2, (1, 2))]


def test_revocation_list_lost_in_a_crash_is_regenerated(keyring: Keyring) -> None:
    keyring.issue([device("d-0"), device("d-1")], now=unix_ms())
    keyring.revoke(["d-0"], now=unix_ms())
    (keyring.directory / "revocations.bin").unlink()
    assert not keyring.revoke(["d-0"], now=unix_ms())
    assert keyring.revocations() is not None


def test_a_revoked_id_may_be_issued_again_once_its_directory_is_gone(keyring: Keyring) -> None:
    keyring.issue([device("d-0")], now=unix_ms())
    keyring.revoke(["d-0"], now=unix_ms())
    with pytest.raises(ConfigError, match="move that directory"):
        keyring.issue([device("d-0")], now=unix_ms())
    directory = keyring.identity_directory("d-0")
    directory.rename(directory.with_name("d-0.old"))
    keyring.issue([device("d-0")], now=unix_ms())
    keyring.revoke(["d-0"], now=unix_ms())
    assert [member.revoked > 0 for member in keyring.members] == [True, True]


@pytest.mark.parametrize(
    ("desired_state", "words"),
    [
        (device("D 1"), "1 to 48"),
        (device("d-1", site="_"), "must belong to a site"),
        (NewMember(id="op", role=MemberRole.VIEWER, site="north"), "omit --site"),
        (NewMember(id="b", role=MemberRole.BROKER), "--host"),
        (NewMember(id="g", role=MemberRole.GATEWAY, site="north", upstream="north"), "upstream of itself"),
        (NewMember(id="g-2", role=MemberRole.GATEWAY, site="taken"), "served by g-1"),
        (device("g-1"), "already has an identity"),
    ],
)
def test_batch_with_invalid_member_issues_nothing(keyring: Keyring, desired_state: NewMember, words: str) -> None:
    keyring.issue([NewMember(id="g-1", role=MemberRole.GATEWAY, site="taken")], now=unix_ms())
    before = sorted(path for path in keyring.directory.rglob("*"))
    with pytest.raises(ConfigError, match=words):
        keyring.issue([device("d-9"), desired_state], now=unix_ms())
    assert sorted(path for path in keyring.directory.rglob("*")) == before
    assert [member.id for member in keyring.members] == ["g-1"]


def test_keys_are_never_overwritten(keyring: Keyring) -> None:
    before = (keyring.directory / "authority.key").read_bytes()
    with pytest.raises(ConfigError, match="never overwritten"):
        Keyring.create(keyring.directory, "demo", now=unix_ms())
    assert (keyring.directory / "authority.key").read_bytes() == before


def test_missing_or_corrupt_keyring_raises_error_with_remedy(keyring: Keyring, tmp_path: Path) -> None:
    with pytest.raises(ConfigError, match="fleetfed init"):
        Keyring.load(tmp_path / "elsewhere")
    path = keyring.directory / "members.json"
    path.write_text('{"members": [{"id": "d-1"}]}')
    with pytest.raises(StorageError, match="restore it"):
        Keyring.load(keyring.directory).issue([device("d-1")], now=unix_ms())
    path.write_text(json.dumps({"members": []}))
    (keyring.directory / "fleet.toml").write_text("fleet = 1")
    with pytest.raises(StorageError):
        Keyring.load(keyring.directory)


def test_issued_members_persist_across_reload(keyring: Keyring) -> None:
    issued = keyring.issue([device("d-1"), device("d-2")], now=unix_ms())
    again = Keyring.load(keyring.directory)
    assert [asdict(member) for member in again.members] == [asdict(member) for member in issued]


def test_authority_list_keeps_enroller_revocations(tmp_path: Path) -> None:
    keyring = Keyring.create(tmp_path / "keys", "demo", now=unix_ms())
    keyring.issue([NewMember(id="d-1", role=MemberRole.DEVICE, site="north")], now=unix_ms())
    theirs = 5 << 32 | 7
    keyring.revoke((), now=unix_ms(), active=Revocations(version=8, serials=(theirs,)))
    assert listed(keyring) == Revocations(version=9, serials=(theirs,))
    keyring.revoke((), now=unix_ms(), active=Revocations(version=9, serials=(theirs,)))
    assert listed(keyring).version == 9
    keyring.revoke(["d-1"], now=unix_ms(), active=Revocations(version=11, serials=(theirs, theirs + 1)))
    (member,) = keyring.members
    assert listed(keyring).serials == (member.serial, theirs, theirs + 1)
    assert listed(keyring).version > 11


def test_enroller_requires_a_host_and_is_an_authority_until_revoked(tmp_path: Path) -> None:
    keyring = Keyring.create(tmp_path / "keys", "demo", now=unix_ms())
    with pytest.raises(ConfigError, match="--host"):
        keyring.issue([NewMember(id="enroller", role=MemberRole.ENROLLER)], now=unix_ms())
    keyring.issue([NewMember(id="enroller", role=MemberRole.ENROLLER, hosts=("localhost",))], now=unix_ms())
    keyring.issue([NewMember(id="g", role=MemberRole.GATEWAY, site="north")], now=unix_ms())
    make_trust(keyring, now=unix_ms())
    enroller = Identity.load(keyring.identity_directory("enroller"), role=Role.ENROLLER)
    assert [(each.public_key, each.roles) for each in keyring.authorities()] == [
        (keyring.authority_key, frozenset(Role)),
        (enroller.key.public, frozenset({Role.DEVICE})),
    ]
    keyring.revoke(["enroller"], now=unix_ms())
    assert len(keyring.authorities()) == 1


def test_short_revocation_list_omits_only_known_device_serials(tmp_path: Path) -> None:
    keyring = Keyring.create(tmp_path / "keys", "demo", now=unix_ms())
    roles = {"d-1": MemberRole.DEVICE, "g-1": MemberRole.GATEWAY}
    keyring.issue([NewMember(id=name, role=role, site="north") for name, role in roles.items()], now=unix_ms())
    lost, enrolled = 999, 5 << 32 | 7
    keyring.revoke(list(roles), now=unix_ms(), active=Revocations(version=8, serials=(lost, enrolled)))
    message = short_list(keyring.revocations() or b"")
    short = Verifier("demo", keyring.authority_key).open_revocations(message, now=unix_ms(), short=True)
    assert (short.version, short.serials) == (listed(keyring).version, (keyring.members[1].serial, lost))


def listed(keyring: Keyring) -> Revocations:
    message = keyring.revocations()
    assert message is not None
    verifier = Verifier("demo", keyring.authority_key)
    return verifier.open(message, Revocations, kind=MessageKind.REVOCATIONS, now=unix_ms())[0]


def test_keyring_sees_members_issued_by_another_process(keyring: Keyring) -> None:
    keyring.issue([device("d-1")], now=unix_ms())
    Keyring.load(keyring.directory).issue([device("d-2")], now=unix_ms())
    keyring.issue([device("d-3")], now=unix_ms())
    assert [(member.serial, member.id) for member in keyring.members] == [(1, "d-1"), (2, "d-2"), (3, "d-3")]


def test_a_member_whose_issue_was_interrupted_can_be_revoked(keyring: Keyring) -> None:
    def interrupt(_: object) -> None:
        raise KeyboardInterrupt

    with pytest.raises(KeyboardInterrupt):
        keyring.issue([device("d-1"), device("d-2")], now=unix_ms(), progress=interrupt)
    keyring.revoke(["d-1", "d-2"], now=unix_ms())
    assert listed(keyring).serials == (1, 2)


def test_extension_keeps_keys_and_hosts_without_the_identity_directory_and_is_audited(tmp_path: Path) -> None:
    keyring, later = Keyring.create(tmp_path, "demo", now=NOW), NOW + 500 * DAY_MS
    keyring.issue([NewMember(id="e", role=MemberRole.ENROLLER, hosts=("a.example", "::1"), days=90)], now=NOW)
    directory = keyring.identity_directory("e")

    def certified(now: int) -> tuple[object, ...]:
        own = Verifier("demo", keyring.authority_key).certificate((directory / "certificate.bin").read_bytes(), now=now)
        tls = x509.load_pem_x509_certificate((directory / "tls" / "cert.pem").read_bytes())
        assert own.not_after // 1000 == tls.not_valid_after_utc.timestamp() == (now + 90 * DAY_MS) // 1000
        return own.serial, own.public_key, tls.subject, tls.public_key(), list(tls.extensions)

    before = certified(NOW)
    shutil.rmtree(directory)
    keyring.extend(["e"], now=later)
    assert certified(later) == before
    report = read_log(tmp_path / LOG_FILE_NAME, key=keyring.authority_key)
    assert (report.problem, report.entries[-1].what, report.entries[-1].about["id"]) == ("", "keys.extend", "e")


def test_extension_neither_shortens_a_certificate_nor_restores_a_revoked_member(tmp_path: Path) -> None:
    keyring = Keyring.create(tmp_path, "demo", now=NOW)
    keyring.issue([NewMember(id=name, role=MemberRole.VIEWER, days=90) for name in "ab"], now=NOW)
    keyring.revoke(["b"], now=NOW)
    before = keyring.members
    with pytest.raises(ConfigError, match="already valid until"):
        keyring.extend(["a"], now=NOW, days=89)
    with pytest.raises(ConfigError, match="b is revoked"):
        keyring.extend(["a", "b"], now=NOW + 100 * DAY_MS)
    assert keyring.members == before


def test_authority_revokes_an_enrolled_device_by_its_serial_number(tmp_path: Path) -> None:
    keyring = Keyring.create(tmp_path, "demo", now=NOW)
    keyring.issue([NewMember(id="e", role=MemberRole.ENROLLER, hosts=("e",))], now=NOW)
    with pytest.raises(ConfigError, match="not a known member"):
        keyring.revoke([str(2**63)], now=NOW)
    keyring.revoke([str(SERIALS_PER_INVITATION + 7)], now=NOW)
    assert decode_message(Revocations, keyring.revocations() or b"")[0].serials == (SERIALS_PER_INVITATION + 7,)
