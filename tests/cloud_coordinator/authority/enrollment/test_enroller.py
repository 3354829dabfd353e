"""Which requests get a certificate: each rejection has its reason and changes nothing."""

from __future__ import annotations

import base64
import dataclasses
import ssl
from contextlib import closing
from typing import Any

import pytest
from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec, rsa
from cryptography.x509.oid import NameOID
from fleetfed_testing.enrollment import NOW, EnrollmentHarness, sealed

from fleetfed.cloud_coordinator.authority.enrollment.enroller import Enroller
from fleetfed.cloud_coordinator.authority.enrollment.store import EnrollmentStore
from fleetfed.cloud_coordinator.authority.keys.keyring import NewMember
from fleetfed.cloud_coordinator.authority.keys.pki import MemberRole
from fleetfed.cloud_coordinator.authority.keys.provision import update_trust
from fleetfed.device.enrollment import csr, enroll
from fleetfed.device.enrollment.config import EnrollmentConfig
from fleetfed.shared.clock import DAY_MS
from fleetfed.shared.errors import ConfigError, RejectReason, RemoteProtocolError, StorageError
from fleetfed.shared.trust.certificates import SERIALS_PER_INVITATION, Certificate, Role, issue
from fleetfed.shared.trust.enrollment import ANSWER_SEAL, REQUEST_SEAL
from fleetfed.shared.trust.identity import Identity
from fleetfed.shared.trust.keys import SigningKey
from fleetfed.shared.wire.enrollment import MAX_REQUEST_BYTES, PARTICIPATIONS_MARKING_BUDGET_SPENT, Purpose
from fleetfed.shared.wire.messages import Revocations
from fleetfed.shared.wire.revocations import short_list

# --- What is granted -------------------------------------------------------------------------------------------------


def test_valid_token_yields_a_verifiable_device_certificate(enrollment: EnrollmentHarness) -> None:
    identity = enrollment.enroll("d1")
    certificate = enrollment.verifier().certificate(identity.encoded_certificate, now=NOW)
    assert (certificate.role, certificate.owner, certificate.site) == (Role.DEVICE, "ward-3", "north")
    assert certificate.not_after - certificate.not_before == 30 * DAY_MS
    assert certificate.serial // SERIALS_PER_INVITATION == enrollment.enroller.tokens()[0].number
    assert certificate.id.startswith("d-")
    assert Identity.load(enrollment.path / "d1", role=Role.DEVICE) == identity
    assert not (enrollment.path / "d1" / enroll.PENDING_REQUEST_FILE).exists()


def test_the_tls_certificate_is_for_the_devices_own_key(enrollment: EnrollmentHarness) -> None:
    identity = enrollment.enroll("d1", device="d-07")
    tls = enrollment.path / "d1" / "tls"
    certificate = x509.load_pem_x509_certificate((tls / "cert.pem").read_bytes())
    assert certificate.subject.get_attributes_for_oid(NameOID.COMMON_NAME)[0].value == "d-07" == identity.certificate.id
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.load_cert_chain(tls / "cert.pem", tls / "key.pem")
    assert (tls / "key.pem").stat().st_mode & 0o777 == 0o600


def test_csr_with_p256_key_is_accepted(enrollment: EnrollmentHarness) -> None:
    key = ec.generate_private_key(ec.SECP256R1())
    request = x509.CertificateSigningRequestBuilder().subject_name(x509.Name([])).sign(key, hashes.SHA256())
    der = request.public_bytes(serialization.Encoding.DER)
    enrollment.enroller.answer(sealed(SigningKey.generate(), enrollment.token(), tls_request=der), now=NOW)


def test_repeated_request_gets_identical_response_after_restart(enrollment: EnrollmentHarness) -> None:
    token = enrollment.token()
    request = enrollment.request("d1", token)
    first = enrollment.enroller.answer(request, now=NOW)
    enrollment.enroll("d2")
    enrollment.reopen()
    assert enrollment.request("d1", token, now=NOW + 5) == request
    assert enrollment.enroller.answer(request, now=NOW + 1000) == first
    assert len(enrollment.logged()) == 2
    assert enroll.accept_answer(enrollment.path / "d1", first).certificate.owner == "ward-3"


def test_crash_before_commit_stores_nothing_and_keeps_token_valid(
    enrollment: EnrollmentHarness, monkeypatch: pytest.MonkeyPatch
) -> None:
    request = enrollment.request("d1", enrollment.token())
    before = enrollment.snapshot()

    def power_cut(*_: object) -> None:
        raise StorageError("power cut")

    with monkeypatch.context() as patch:
        patch.setattr("fleetfed.cloud_coordinator.authority.enrollment.store.EnrollmentStore.add_answer", power_cut)
        with pytest.raises(StorageError):
            enrollment.enroller.answer(request, now=NOW)
    assert enrollment.snapshot() == before
    enrollment.enroller.answer(request, now=NOW)
    assert len(enrollment.logged()) == 1


def test_two_enrollers_on_one_store_see_the_same_devices(enrollment: EnrollmentHarness) -> None:
    other = Enroller(enrollment.settings)
    try:
        enrollment.enroll("d1")
        request = enrollment.request("d2", enrollment.token())
        other.answer(request, now=NOW)
        assert [each.id for each, _ in enrollment.enroller.devices()] == [each.id for each, _ in other.devices()]
        assert len(enrollment.logged()) == 2
    finally:
        other.close()


def test_audit_log_records_the_operator_of_enrollment_and_lockout(enrollment: EnrollmentHarness) -> None:
    unused = enrollment.new_token().token
    enrollment.lock_out([unused.label])
    certificate = enrollment.enroll("d1", url="https://localhost").certificate
    (label,) = (token.label for token in enrollment.enroller.tokens() if token.used)
    enrollment.rejection(sealed(SigningKey.generate(), ""))
    EnrollmentConfig(url="https://localhost", hardware="SN-other").save(enrollment.path / "d1")
    enrollment.renew("d1", now=NOW + 16 * DAY_MS)
    enrollment.lock_out([certificate.id], now=NOW + 17 * DAY_MS)
    device = {"owner": "ward-3", "site": "north"}
    assert [(entry.who, entry.what, entry.about) for entry in enrollment.logged(tokens=True)] == [
        ("authority", "token.create", {"token": unused.label, **device, "uses": 1}),
        ("alice", "token.revoke", {"token": unused.label}),
        ("authority", "token.create", {"token": label, **device, "uses": 1}),
        (certificate.id, "device.enroll", {**device, "serial": certificate.serial, "token": label}),
        (
            certificate.id,
            "device.renew",
            {**device, "serial": certificate.serial, "hardware": "changed since enrollment"},
        ),
        ("alice", "device.lock_out", {"id": certificate.id, **device}),
    ]


# --- Tokens ----------------------------------------------------------------------------------------------------------


def test_a_token_is_spent_by_its_first_use(enrollment: EnrollmentHarness) -> None:
    token = enrollment.token()
    enrollment.enroll("d1", token=token)
    assert enrollment.rejection(enrollment.request("d2", token)) is RejectReason.SPENT_TOKEN


def test_unknown_token_is_rejected(enrollment: EnrollmentHarness) -> None:
    assert enrollment.rejection(sealed(SigningKey.generate(), "")) is RejectReason.BAD_TOKEN
    assert enrollment.rejection(sealed(SigningKey.generate(), "", invitation=b"")) is RejectReason.BAD_TOKEN


def test_expired_token_is_rejected(enrollment: EnrollmentHarness) -> None:
    request = enrollment.request("d1", enrollment.token(lifetime=1000))
    assert enrollment.rejection(request, now=NOW + 1000) is RejectReason.EXPIRED
    enrollment.enroller.answer(request, now=NOW + 999)


def test_revoked_token_is_rejected(enrollment: EnrollmentHarness) -> None:
    made = enrollment.new_token()
    enrollment.lock_out([made.token.label])
    assert enrollment.rejection(enrollment.request("d1", made.text)) is RejectReason.BAD_TOKEN


def test_public_key_of_an_invitation_enrolls_nobody(enrollment: EnrollmentHarness) -> None:
    public = enrollment.new_token().token.key
    assert enrollment.rejection(sealed(SigningKey.generate(), "", invitation=public)) is RejectReason.BAD_TOKEN


def test_no_file_of_authority_hub_or_device_has_an_invitations_secret(enrollment: EnrollmentHarness) -> None:
    token = enrollment.token()
    secrets = token.rstrip("=").encode(), base64.urlsafe_b64decode(token)
    request = enrollment.request("d1", token)
    enrollment.enroll("d1", token=token)
    for data in (request, *(path.read_bytes() for path in enrollment.path.rglob("*") if path.is_file())):
        assert not any(secret in data for secret in secrets)


@pytest.mark.long_cases
@pytest.mark.parametrize(
    "desired_state",
    [{"site": "_"}, {"owner": "Ward 3"}, {"site": "no/where"}, {"device": "g-north"}, {"device": "d/1"}],
)
def test_invalid_token_parameters_raise_config_error(
    enrollment: EnrollmentHarness, desired_state: dict[str, Any]
) -> None:
    with pytest.raises(ConfigError):
        enrollment.token(**desired_state)


# --- Keys ------------------------------------------------------------------------------------------------------------


def test_request_signed_with_the_wrong_key_is_rejected(enrollment: EnrollmentHarness) -> None:
    request = bytearray(sealed(SigningKey.generate(), enrollment.token()))
    request[4:36] = SigningKey.generate().public
    assert enrollment.rejection(bytes(request)) is RejectReason.BAD_SIGNATURE


def test_csr_with_invalid_signature_is_rejected(enrollment: EnrollmentHarness) -> None:
    der = bytearray(csr.request(bytes(32), "d"))
    der[-1] ^= 1
    request = sealed(SigningKey.generate(), enrollment.token(), tls_request=bytes(der))
    assert enrollment.rejection(request) is RejectReason.BAD_SIGNATURE


def test_malformed_or_weak_key_csr_is_rejected(enrollment: EnrollmentHarness) -> None:
    weak = rsa.generate_private_key(65537, 1024)
    built = x509.CertificateSigningRequestBuilder().subject_name(x509.Name([])).sign(weak, hashes.SHA256())
    for der in (b"\x30\x00", built.public_bytes(serialization.Encoding.DER)):
        request = sealed(SigningKey.generate(), enrollment.token(), tls_request=der)
        assert enrollment.rejection(request) is RejectReason.MALFORMED


def test_key_reused_with_second_token_is_rejected_as_clone(enrollment: EnrollmentHarness) -> None:
    key = SigningKey.generate()
    enrollment.enroller.answer(sealed(key, enrollment.token()), now=NOW)
    assert enrollment.rejection(sealed(key, enrollment.token(), hardware="SN-2")) is RejectReason.CLONED_KEY


def test_key_of_revoked_device_cannot_enroll_again(enrollment: EnrollmentHarness) -> None:
    identity = enrollment.enroll("d1")
    enrollment.revoke([identity.certificate.id], now=NOW)
    assert enrollment.rejection(sealed(identity.key, enrollment.token())) is RejectReason.CLONED_KEY


def test_tls_key_reused_by_second_device_is_rejected_as_clone(enrollment: EnrollmentHarness) -> None:
    der = csr.request(bytes(32), "d")
    enrollment.enroller.answer(sealed(SigningKey.generate(), enrollment.token(), tls_request=der), now=NOW)
    again = sealed(SigningKey.generate(), enrollment.token(), tls_request=der, hardware="SN-2")
    assert enrollment.rejection(again) is RejectReason.CLONED_KEY


def test_hardware_reenrolls_only_after_revocation_with_budget_spent(enrollment: EnrollmentHarness) -> None:
    first = enrollment.enroll("d1")
    second = sealed(SigningKey.generate(), enrollment.token(), hardware="SN-d1")
    assert enrollment.rejection(second) is RejectReason.CLONED_KEY
    enrollment.revoke([first.certificate.id], now=NOW)
    answer = ANSWER_SEAL.open(enrollment.enroller.answer(second, now=NOW)).body
    assert first.spent == 0
    assert answer.spent == PARTICIPATIONS_MARKING_BUDGET_SPENT
    assert len(enrollment.enroller.devices()) == 2


def test_token_overrides_the_spent_privacy_budget(enrollment: EnrollmentHarness) -> None:
    enrollment.revoke([enrollment.enroll("d1").certificate.id], now=NOW)
    request = sealed(SigningKey.generate(), enrollment.token(spent=40), hardware="SN-d1")
    assert ANSWER_SEAL.open(enrollment.enroller.answer(request, now=NOW)).body.spent == 40
    assert enrollment.enroll("d3", spent=7).spent == 7


def test_device_id_is_never_reused(enrollment: EnrollmentHarness) -> None:
    one, two = enrollment.token(device="d-07"), enrollment.token(device="d-07")
    enrollment.enroll("d1", token=one)
    assert enrollment.rejection(enrollment.request("d2", two)) is RejectReason.CLONED_KEY
    with pytest.raises(ConfigError, match="never reused"):
        enrollment.token(device="d-07")


# --- Sizes and fleets ------------------------------------------------------------------------------------------------


def test_oversized_request_is_rejected(enrollment: EnrollmentHarness) -> None:
    assert enrollment.rejection(REQUEST_SEAL.magic + bytes(MAX_REQUEST_BYTES)) is RejectReason.TOO_LARGE


def test_request_for_another_fleet_is_rejected(enrollment: EnrollmentHarness) -> None:
    request = sealed(SigningKey.generate(), enrollment.token(), fleet="other")
    assert enrollment.rejection(request) is RejectReason.WRONG_FLEET


# --- Renewal ---------------------------------------------------------------------------------------------------------


def test_renewal_without_token_changes_only_the_validity(enrollment: EnrollmentHarness) -> None:
    before = enrollment.enroll("d1", url="https://localhost")
    later = NOW + 16 * DAY_MS
    after = enrollment.renew("d1", now=later)
    assert after.certificate.not_after == later + 30 * DAY_MS
    same: dict[str, Any] = {"not_before": 0, "not_after": 1}
    assert dataclasses.replace(after.certificate, **same) == dataclasses.replace(before.certificate, **same)
    assert Identity.load(enrollment.path / "d1").certificate == after.certificate
    verifier = enrollment.verifier()
    for each in (before, after):
        verifier.certificate(each.encoded_certificate, now=later)


def test_repeated_renewal_request_issues_only_one_certificate(enrollment: EnrollmentHarness) -> None:
    enrollment.enroll("d1", url="https://localhost")
    later = NOW + 16 * DAY_MS
    request = enroll.renewal_request(enrollment.path / "d1", now=later)
    first = enrollment.enroller.answer(request, now=later)
    assert enrollment.enroller.answer(request, now=later + 5) == first
    # The device has lost that request and makes another one.
    again = enrollment.renew("d1", now=later + 1000)
    assert again.encoded_certificate == ANSWER_SEAL.open(first).body.certificate
    assert len(enrollment.logged()) == 2


def test_certificate_from_previous_enroller_is_renewed_immediately(enrollment: EnrollmentHarness) -> None:
    before = enrollment.enroll("d1", url="https://localhost").certificate
    successor = NewMember(id="enroller-2", role=MemberRole.ENROLLER, hosts=("localhost",))
    enrollment.keyring.issue([successor], now=NOW)
    update_trust(enrollment.keyring, enrollment.keyring.members, now=NOW)
    Identity.load(enrollment.keyring.identity_directory("enroller-2")).save(enrollment.directory / "identity")
    enrollment.reopen()
    after = enrollment.renew("d1", now=NOW + DAY_MS)
    assert (after.issuer_key, after.certificate.serial) == (enrollment.enroller.identity.key.public, before.serial)
    # A certificate of the present identity is fresh.
    assert enrollment.renew("d1", now=NOW + 2 * DAY_MS) == after


@pytest.mark.long
def test_years_of_renewals_leave_few_certificates_and_the_device_revocable(enrollment: EnrollmentHarness) -> None:
    enrollment.enroll("d1", url="https://localhost")
    for now in range(NOW + 100 * DAY_MS, NOW + 800 * DAY_MS, 100 * DAY_MS):
        latest = enrollment.renew("d1", now=now).certificate
    token = enrollment.token(now=now)
    enrollment.enroller.prune(now=now)
    with closing(EnrollmentStore(enrollment.settings.state / "enroll.sqlite")) as store:
        assert len(store.certificates()) == 2
    assert enrollment.revoke([latest.id], now=now)
    assert enrollment.enroll("d2", token=token, now=now).root == enrollment.enroller.identity.root


def test_renewal_by_revoked_device_is_rejected(enrollment: EnrollmentHarness) -> None:
    identity = enrollment.enroll("d1", url="https://localhost")
    enrollment.revoke([identity.certificate.id], now=NOW)
    request = enroll.renewal_request(enrollment.path / "d1", now=NOW + 16 * DAY_MS)
    assert enrollment.rejection(request, now=NOW + 16 * DAY_MS) is RejectReason.REVOKED


def test_renewal_with_unenrolled_key_is_rejected(enrollment: EnrollmentHarness) -> None:
    assert enrollment.rejection(sealed(SigningKey.generate(), "", purpose=Purpose.RENEW)) is RejectReason.NOT_ENROLLED


def test_long_expired_certificate_is_renewed_unless_revoked(enrollment: EnrollmentHarness) -> None:
    first, revoked = (enrollment.enroll(name, url="https://localhost").certificate for name in ("d1", "d2"))
    later = NOW + 5000 * DAY_MS
    enrollment.revoke([revoked.id], now=later)
    assert enrollment.renew("d1", now=later).certificate.id == first.id
    assert enrollment.logged()[-1].what == "device.renew"
    request = enroll.renewal_request(enrollment.path / "d2", now=later)
    assert enrollment.rejection(request, now=later) is RejectReason.REVOKED


@pytest.mark.parametrize(
    ("changes", "reason"),
    [
        ({"tls_request": csr.request(b"x" * 32, "d")}, RejectReason.CLONED_KEY),
        ({"fleet": "other"}, RejectReason.WRONG_FLEET),
    ],
)
def test_renewal_with_changed_identity_fields_is_rejected(
    enrollment: EnrollmentHarness, changes: dict[str, object], reason: RejectReason
) -> None:
    identity = enrollment.enroll("d1")
    seed = csr.seed_of((enrollment.path / "d1" / "tls" / "key.pem").read_bytes())
    honest = {"tls_request": csr.request(seed, "d"), "purpose": Purpose.RENEW}
    request = sealed(identity.key, "", **{**honest, **changes})  # type: ignore[arg-type]
    assert enrollment.rejection(request, now=NOW + 16 * DAY_MS) is reason


# --- Revocation ------------------------------------------------------------------------------------------------------


def test_revoking_a_device_revokes_all_its_certificates(enrollment: EnrollmentHarness) -> None:
    first = enrollment.enroll("d1", url="https://localhost").certificate
    second = enrollment.renew("d1", now=NOW + 16 * DAY_MS).certificate
    other = enrollment.enroll("d2")
    signed = enrollment.revoke([first.id], now=NOW + 17 * DAY_MS)
    verifier = enrollment.verifier()
    assert verifier.revocations == Revocations(version=1, serials=(first.serial,), devices=(first.id,))
    assert second.serial == first.serial
    verifier.certificate(other.encoded_certificate, now=NOW)
    assert verifier.open_revocations(short_list(signed), now=NOW, short=True) == Revocations(version=1)
    assert len(list(x509.load_pem_x509_crl(enrollment.enroller.crl(now=NOW + 17 * DAY_MS)))) == 2


@pytest.mark.long
def test_restored_registry_gets_the_later_decisions_from_the_audit_log(enrollment: EnrollmentHarness) -> None:
    locked, unlocked = (enrollment.enroll(name, url="https://localhost").certificate.id for name in ("d1", "d2"))
    unused = enrollment.new_token()
    enrollment.lock_out([unlocked])
    enrollment.reopen()
    registry = enrollment.settings.state / "enroll.sqlite"
    backup = registry.read_bytes()
    later = enrollment.enroll("d3", url="https://localhost").certificate.id
    enrollment.lock_out([locked, later, unused.token.label])
    enrollment.enroller.unlock([unlocked], operator_id="bob", now=NOW)
    enrollment.enroller.close()
    registry.write_bytes(backup)
    enrollment.reopen()
    enrollment.enroller.replay_decisions()
    for name in ("d1", "d3"):
        assert enrollment.rejection(enroll.renewal_request(enrollment.path / name, now=NOW)) is RejectReason.REVOKED
    assert enrollment.renew("d2", now=NOW).certificate.id == unlocked
    assert enrollment.rejection(enrollment.request("d4", unused.text)) is RejectReason.BAD_TOKEN


@pytest.mark.long_cases
@pytest.mark.parametrize(
    "steps", ["join backup delete restore", "backup join delete restore", "backup join restore delete"]
)
@pytest.mark.parametrize("restarts", [False, True])
def test_deleted_name_returns_with_neither_a_restored_registry_nor_the_device(
    enrollment: EnrollmentHarness, steps: str, restarts: bool
) -> None:
    registry, directory = enrollment.settings.state / "enroll.sqlite", enrollment.path / "d1"
    backup, device = b"", ""
    for step in [*steps.split(), *(["restart"] if restarts else [])]:
        if step == "join":
            config = EnrollmentConfig(url="https://localhost", hardware="SN-1", name="till-17")
            request = enroll.first_request(directory, enrollment.token(), config=config, now=NOW)
            device = enroll.accept_answer(directory, enrollment.enroller.answer(request, now=NOW)).certificate.id
            assert enrollment.enroller.names() == {device: "till-17"}
        elif step == "delete":
            enrollment.enroller.delete_name(device, operator_id="bob", now=NOW)
        else:
            enrollment.enroller.close()
            if step == "backup":
                backup = registry.read_bytes()
            elif step == "restore":
                registry.write_bytes(backup)
            enrollment.reopen()
            enrollment.enroller.replay_decisions()
    assert enrollment.renew("d1", now=NOW).certificate.id == device
    assert not enrollment.enroller.names()
    assert not any(b"till-17" in path.read_bytes() for path in registry.parent.glob("enroll.sqlite*"))


def test_lockout_bars_renewal_and_the_broker_until_it_is_undone(enrollment: EnrollmentHarness) -> None:
    name = enrollment.enroll("d1", url="https://localhost").certificate.id
    enrollment.lock_out([name])
    assert enrollment.rejection(enroll.renewal_request(enrollment.path / "d1", now=NOW)) is RejectReason.REVOKED
    assert len(list(x509.load_pem_x509_crl(enrollment.enroller.crl(now=NOW)))) == 1
    enrollment.enroller.unlock([name], operator_id="bob", now=NOW)
    assert enrollment.renew("d1", now=NOW).certificate.id == name
    assert not list(x509.load_pem_x509_crl(enrollment.enroller.crl(now=NOW)))


def test_operator_cannot_unlock_a_revoked_device(enrollment: EnrollmentHarness) -> None:
    name = enrollment.enroll("d1").certificate.id
    enrollment.revoke([name])
    with pytest.raises(ConfigError, match="cannot be undone"):
        enrollment.enroller.unlock([name], operator_id="bob", now=NOW)


@pytest.mark.long_cases
@pytest.mark.parametrize("name", ["g-north", "3", "i-0000000100"])
def test_hub_locks_out_only_its_own_devices_and_invitations(enrollment: EnrollmentHarness, name: str) -> None:
    with pytest.raises(ConfigError, match=r"not enrolled at|nor an open invitation"):
        enrollment.lock_out([name])


# --- The right itself ------------------------------------------------------------------------------------------------


@pytest.mark.long_cases
@pytest.mark.parametrize("role", [role for role in Role if role is not Role.DEVICE])
def test_verifiers_reject_non_device_certificate_from_enroller(enrollment: EnrollmentHarness, role: Role) -> None:
    key = SigningKey.generate()
    certificate = Certificate(
        serial=SERIALS_PER_INVITATION * enrollment.enroller.identity.certificate.serial + 99,
        role=role,
        fleet="demo",
        id="g-evil",
        site="north",
        not_before=NOW,
        not_after=NOW + DAY_MS,
        public_key=key.public,
    )
    encoded = issue(certificate, enrollment.enroller.identity.key)
    gateway = Identity.load(enrollment.keyring.identity_directory("g-north"))
    for verifier in (enrollment.verifier(), gateway.verifier()):
        with pytest.raises(RemoteProtocolError) as caught:
            verifier.certificate(encoded, now=NOW)
        assert caught.value.reason is RejectReason.BAD_CERTIFICATE


def test_verifier_without_enroller_key_rejects_enrolled_devices(enrollment: EnrollmentHarness) -> None:
    coordinator = Identity.load(enrollment.keyring.identity_directory("coordinator"))
    encoded = enrollment.enroll("d1").encoded_certificate
    with pytest.raises(RemoteProtocolError) as caught:
        coordinator.verifier().certificate(encoded, now=NOW)
    assert caught.value.reason is RejectReason.BAD_CERTIFICATE
    enrollment.verifier().certificate(encoded, now=NOW)


def test_device_that_the_authority_revoked_cannot_renew(enrollment: EnrollmentHarness) -> None:
    enrollment.keyring.revoke([str(enrollment.enroll("d1").certificate.serial)], now=NOW)
    enrollment.import_authority()
    request = enroll.renewal_request(enrollment.path / "d1", now=NOW)
    assert enrollment.rejection(request, now=NOW + 20 * DAY_MS) is RejectReason.REVOKED
    with pytest.raises(ConfigError, match="cannot move"):
        enrollment.move(Identity.load(enrollment.path / "d1").certificate.id, "south")


def test_moved_device_renews_for_its_new_site_and_is_revoked_at_the_old_one(enrollment: EnrollmentHarness) -> None:
    before = enrollment.enroll("d1", url="https://localhost", spent=7)
    for site in ("south", "north"):
        enrollment.move(before.certificate.id, site)
        after = enrollment.renew("d1", now=NOW)
        assert (after.certificate.id, after.certificate.site, after.spent) == (before.certificate.id, site, 7)
        assert enrollment.verifier().is_revoked(before.certificate.serial)
        assert enrollment.verifier().certificate(after.encoded_certificate, now=NOW).site == site
        before = after
    assert not list(x509.load_pem_x509_crl(enrollment.enroller.crl(now=NOW)))


@pytest.mark.long
def test_one_token_admits_twenty_indistinguishable_boards_but_no_known_board_twice(
    enrollment: EnrollmentHarness,
) -> None:
    token = enrollment.token(uses=21)
    enrollment.enroll("known", token=token)
    assert enrollment.rejection(enrollment.request("again", token, hardware="SN-known")) is RejectReason.CLONED_KEY
    for number in range(20):
        enrollment.enroller.answer(enrollment.request(f"d{number}", token, hardware="image:same"), now=NOW)
    assert [device.spent_rounds for device, _ in enrollment.enroller.devices()] == [0] * 21
    assert enrollment.rejection(enrollment.request("late", token)) is RejectReason.SPENT_TOKEN
