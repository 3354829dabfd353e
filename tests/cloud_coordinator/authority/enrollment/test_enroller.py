"""Which requests get a certificate: each rejection has its reason and changes nothing."""

from __future__ import annotations

import dataclasses
import os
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
from fleetfed.cloud_coordinator.coordinator.storage.store import own_message
from fleetfed.device.enrollment import csr, enroll
from fleetfed.device.enrollment.config import EnrollmentConfig
from fleetfed.shared.audit.log import LOG, read_log
from fleetfed.shared.clock import DAY
from fleetfed.shared.errors import ConfigError, RejectReason, RemoteProtocolError, StorageError
from fleetfed.shared.trust import certificates
from fleetfed.shared.trust.certificates import SERIALS, Certificate, Role, issue
from fleetfed.shared.trust.enrollment import ANSWER, REQUEST, parse_token
from fleetfed.shared.trust.identity import Identity
from fleetfed.shared.trust.keys import SigningKey
from fleetfed.shared.wire.enrollment import MAX_REQUEST, SPENT_ALL, Purpose
from fleetfed.shared.wire.envelope import MessageKind
from fleetfed.shared.wire.messages import Revocations
from fleetfed.shared.wire.revocations import short_list


def secret(text: str) -> bytes:
    return parse_token(text)[1]


# --- What is granted -------------------------------------------------------------------------------------------------


def test_valid_token_yields_a_verifiable_device_certificate(enrollment: EnrollmentHarness) -> None:
    identity = enrollment.enroll("d1")
    certificate = enrollment.verifier().certificate(identity.encoded_certificate, now=NOW)
    own = enrollment.enroller.identity.certificate
    assert (certificate.role, certificate.owner, certificate.site) == (Role.DEVICE, "ward-3", "north")
    assert certificate.not_after - certificate.not_before == 30 * DAY
    assert certificate.serial // SERIALS == own.serial
    assert certificate.id.startswith("d-")
    assert Identity.load(enrollment.path / "d1", role=Role.DEVICE) == identity
    assert not (enrollment.path / "d1" / enroll.PENDING).exists()


def test_enroller_and_keyring_serials_do_not_overlap(enrollment: EnrollmentHarness) -> None:
    serials = [enrollment.enroll(f"d{n}").certificate.serial for n in range(3)]
    assert serials == [serials[0], serials[0] + 1, serials[0] + 2]
    assert max(member.serial for member in enrollment.keyring.members) < SERIALS <= serials[0]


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
    enrollment.enroller.answer(sealed(SigningKey.generate(), secret(enrollment.token()), tls_request=der), now=NOW)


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
        trust = other.identity.root, other.identity.bundle
        token = other.create_token(trust=trust, who="alice", owner="ward-3", site="north", lifetime=DAY, now=NOW).text
        enrollment.enroll("d1", token=token)
        request = enrollment.request("d2", enrollment.token())
        other.answer(request, now=NOW)
        assert [each.id for each, _ in enrollment.enroller.devices()] == [each.id for each, _ in other.devices()]
        assert len(enrollment.logged()) == 2
    finally:
        other.close()


def test_audit_log_records_the_operator_of_enrollment_and_revocation(enrollment: EnrollmentHarness) -> None:
    unused = enrollment.new_token().token
    enrollment.revoke([unused.label])
    certificate = enrollment.enroll("d1", url="https://localhost").certificate
    (label,) = (token.label for token in enrollment.enroller.tokens() if token.used)
    enrollment.rejection(sealed(SigningKey.generate(), bytes(16)))
    EnrollmentConfig(url="https://localhost", hardware="SN-other").save(enrollment.path / "d1")
    enrollment.renew("d1", now=NOW + 16 * DAY)
    enrollment.revoke([certificate.id], now=NOW + 17 * DAY)
    device = {"owner": "ward-3", "site": "north"}
    assert [(entry.who, entry.what, entry.about) for entry in enrollment.logged(tokens=True)] == [
        ("alice", "token.create", {"token": unused.label, **device, "uses": 1}),
        ("alice", "token.revoke", {"token": unused.label}),
        ("alice", "token.create", {"token": label, **device, "uses": 1}),
        (certificate.id, "device.enroll", {**device, "serial": certificate.serial, "token": label}),
        (
            certificate.id,
            "device.renew",
            {**device, "serial": certificate.serial + 1, "hardware": "changed since enrollment"},
        ),
        ("alice", "device.revoke", {"id": certificate.id, **device}),
    ]


# --- Tokens ----------------------------------------------------------------------------------------------------------


def test_a_token_is_spent_by_its_first_use(enrollment: EnrollmentHarness) -> None:
    token = enrollment.token()
    enrollment.enroll("d1", token=token)
    assert enrollment.rejection(enrollment.request("d2", token)) is RejectReason.SPENT_TOKEN


def test_unknown_token_is_rejected(enrollment: EnrollmentHarness) -> None:
    assert enrollment.rejection(sealed(SigningKey.generate(), bytes(16))) is RejectReason.BAD_TOKEN
    assert enrollment.rejection(sealed(SigningKey.generate(), b"")) is RejectReason.BAD_TOKEN


def test_expired_token_is_rejected(enrollment: EnrollmentHarness) -> None:
    request = enrollment.request("d1", enrollment.token(lifetime=1000))
    assert enrollment.rejection(request, now=NOW + 1000) is RejectReason.EXPIRED
    enrollment.enroller.answer(request, now=NOW + 999)


def test_revoked_token_is_rejected(enrollment: EnrollmentHarness) -> None:
    made = enrollment.new_token()
    enrollment.revoke([made.token.label])
    assert enrollment.rejection(enrollment.request("d1", made.text)) is RejectReason.BAD_TOKEN


def test_token_of_another_owner_is_rejected(enrollment: EnrollmentHarness) -> None:
    token = secret(enrollment.token(owner="ward-4"))
    assert enrollment.rejection(sealed(SigningKey.generate(), token, owner="ward-3")) is RejectReason.WRONG_OWNER


def test_only_hashes_of_tokens_are_kept(enrollment: EnrollmentHarness) -> None:
    token = secret(enrollment.token())
    for path in (enrollment.directory / "state").iterdir():
        assert token not in path.read_bytes()


@pytest.mark.parametrize(
    "desired_state",
    [{"site": "_"}, {"owner": ""}, {"owner": "Ward 3"}, {"site": "no/where"}, {"device": "g-north"}, {"device": "d/1"}],
)
def test_invalid_token_parameters_raise_config_error(
    enrollment: EnrollmentHarness, desired_state: dict[str, Any]
) -> None:
    with pytest.raises(ConfigError):
        enrollment.token(**desired_state)


# --- Keys ------------------------------------------------------------------------------------------------------------


def test_request_signed_with_the_wrong_key_is_rejected(enrollment: EnrollmentHarness) -> None:
    request = bytearray(sealed(SigningKey.generate(), secret(enrollment.token())))
    request[4:36] = SigningKey.generate().public
    assert enrollment.rejection(bytes(request)) is RejectReason.BAD_SIGNATURE


def test_csr_with_invalid_signature_is_rejected(enrollment: EnrollmentHarness) -> None:
    der = bytearray(csr.request(bytes(32), "d"))
    der[-1] ^= 1
    request = sealed(SigningKey.generate(), secret(enrollment.token()), tls_request=bytes(der))
    assert enrollment.rejection(request) is RejectReason.BAD_SIGNATURE


def test_malformed_or_weak_key_csr_is_rejected(enrollment: EnrollmentHarness) -> None:
    weak = rsa.generate_private_key(65537, 1024)
    built = x509.CertificateSigningRequestBuilder().subject_name(x509.Name([])).sign(weak, hashes.SHA256())
    for der in (b"\x30\x00", built.public_bytes(serialization.Encoding.DER)):
        request = sealed(SigningKey.generate(), secret(enrollment.token()), tls_request=der)
        assert enrollment.rejection(request) is RejectReason.MALFORMED


def test_key_reused_with_second_token_is_rejected_as_clone(enrollment: EnrollmentHarness) -> None:
    key = SigningKey.generate()
    enrollment.enroller.answer(sealed(key, secret(enrollment.token())), now=NOW)
    assert enrollment.rejection(sealed(key, secret(enrollment.token()), hardware="SN-2")) is RejectReason.CLONED_KEY


def test_key_of_revoked_device_cannot_enroll_again(enrollment: EnrollmentHarness) -> None:
    identity = enrollment.enroll("d1")
    enrollment.revoke([identity.certificate.id], now=NOW)
    assert enrollment.rejection(sealed(identity.key, secret(enrollment.token()))) is RejectReason.CLONED_KEY


def test_tls_key_reused_by_second_device_is_rejected_as_clone(enrollment: EnrollmentHarness) -> None:
    der = csr.request(bytes(32), "d")
    enrollment.enroller.answer(sealed(SigningKey.generate(), secret(enrollment.token()), tls_request=der), now=NOW)
    again = sealed(SigningKey.generate(), secret(enrollment.token()), tls_request=der, hardware="SN-2")
    assert enrollment.rejection(again) is RejectReason.CLONED_KEY


def test_hardware_reenrolls_only_after_revocation_with_budget_spent(enrollment: EnrollmentHarness) -> None:
    first = enrollment.enroll("d1")
    second = sealed(SigningKey.generate(), secret(enrollment.token()), hardware="SN-d1")
    assert enrollment.rejection(second) is RejectReason.CLONED_KEY
    enrollment.revoke([first.certificate.id], now=NOW)
    answer = ANSWER.open(enrollment.enroller.answer(second, now=NOW)).body
    assert first.spent == 0
    assert answer.spent == SPENT_ALL
    assert answer.id != first.certificate.id


def test_token_overrides_the_spent_privacy_budget(enrollment: EnrollmentHarness) -> None:
    enrollment.revoke([enrollment.enroll("d1").certificate.id], now=NOW)
    request = sealed(SigningKey.generate(), secret(enrollment.token(spent=40)), hardware="SN-d1")
    assert ANSWER.open(enrollment.enroller.answer(request, now=NOW)).body.spent == 40
    assert enrollment.enroll("d3", spent=7).spent == 7


def test_device_id_is_never_reused(enrollment: EnrollmentHarness) -> None:
    one, two = enrollment.token(device="d-07"), enrollment.token(device="d-07")
    enrollment.enroll("d1", token=one)
    assert enrollment.rejection(enrollment.request("d2", two)) is RejectReason.CLONED_KEY
    with pytest.raises(ConfigError, match="never reused"):
        enrollment.token(device="d-07")


# --- Sizes and fleets ------------------------------------------------------------------------------------------------


def test_oversized_request_is_rejected(enrollment: EnrollmentHarness) -> None:
    assert enrollment.rejection(REQUEST.magic + bytes(MAX_REQUEST)) is RejectReason.TOO_LARGE


def test_request_for_another_fleet_is_rejected(enrollment: EnrollmentHarness) -> None:
    request = sealed(SigningKey.generate(), secret(enrollment.token()), fleet="other")
    assert enrollment.rejection(request) is RejectReason.WRONG_FLEET


# --- Renewal ---------------------------------------------------------------------------------------------------------


def test_renewal_without_token_changes_only_validity_and_serial(enrollment: EnrollmentHarness) -> None:
    before = enrollment.enroll("d1", url="https://localhost")
    later = NOW + 16 * DAY
    after = enrollment.renew("d1", now=later)
    assert after.certificate.not_after == later + 30 * DAY
    assert after.certificate.serial > before.certificate.serial
    same: dict[str, Any] = {"serial": 0, "not_before": 0, "not_after": 1}
    assert dataclasses.replace(after.certificate, **same) == dataclasses.replace(before.certificate, **same)
    assert Identity.load(enrollment.path / "d1").certificate == after.certificate
    verifier = enrollment.verifier()
    for each in (before, after):
        verifier.certificate(each.encoded_certificate, now=later)


def test_repeated_renewal_request_issues_only_one_certificate(enrollment: EnrollmentHarness) -> None:
    enrollment.enroll("d1", url="https://localhost")
    later = NOW + 16 * DAY
    request = enroll.renewal_request(enrollment.path / "d1", now=later)
    first = enrollment.enroller.answer(request, now=later)
    assert enrollment.enroller.answer(request, now=later + 5) == first
    # The device has lost that request and makes another one.
    again = enrollment.renew("d1", now=later + 1000)
    assert again.certificate.serial == serial_in(first)
    assert len(enrollment.logged()) == 2


def serial_in(data: bytes) -> int:
    sealed_ = ANSWER.open(data)
    return certificates.verify(sealed_.body.certificate, sealed_.key).serial


def test_certificate_from_previous_enroller_is_renewed_immediately(enrollment: EnrollmentHarness) -> None:
    before = enrollment.enroll("d1", url="https://localhost").certificate
    successor = NewMember(id="enroller-2", role=MemberRole.ENROLLER, hosts=("localhost",))
    enrollment.keyring.issue([successor], now=NOW)
    update_trust(enrollment.keyring, enrollment.keyring.members, now=NOW)
    Identity.load(enrollment.keyring.identity_directory("enroller-2")).save(enrollment.directory / "identity")
    enrollment.reopen()
    own = enrollment.enroller.identity.certificate
    after = enrollment.renew("d1", now=NOW + DAY).certificate
    assert before.serial // SERIALS < after.serial // SERIALS == own.serial
    # A certificate of the present identity is fresh.
    assert enrollment.renew("d1", now=NOW + 2 * DAY).certificate == after


def test_years_of_renewals_leave_few_certificates_and_the_device_revocable(enrollment: EnrollmentHarness) -> None:
    enrollment.enroll("d1", url="https://localhost")
    for now in range(NOW + 100 * DAY, NOW + 800 * DAY, 100 * DAY):
        latest = enrollment.renew("d1", now=now).certificate
    token = enrollment.token(now=now)
    enrollment.enroller.tidy(now=now)
    with closing(EnrollmentStore(enrollment.settings.state / "enroll.sqlite")) as store:
        assert len(store.certificates()) == 2
    assert enrollment.revoke([latest.id], now=now)
    assert enrollment.enroll("d2", token=token, now=now).root == enrollment.enroller.identity.root


def test_renewal_by_revoked_device_is_rejected(enrollment: EnrollmentHarness) -> None:
    identity = enrollment.enroll("d1", url="https://localhost")
    enrollment.revoke([identity.certificate.id], now=NOW)
    request = enroll.renewal_request(enrollment.path / "d1", now=NOW + 16 * DAY)
    assert enrollment.rejection(request, now=NOW + 16 * DAY) is RejectReason.REVOKED


def test_renewal_with_unenrolled_key_is_rejected(enrollment: EnrollmentHarness) -> None:
    assert enrollment.rejection(sealed(SigningKey.generate(), b"", purpose=Purpose.RENEW)) is RejectReason.NOT_ENROLLED


def test_long_expired_certificate_is_renewed_unless_revoked(enrollment: EnrollmentHarness) -> None:
    first, revoked = (enrollment.enroll(name, url="https://localhost").certificate for name in ("d1", "d2"))
    later = NOW + 5000 * DAY
    enrollment.revoke([revoked.id], now=later)
    assert enrollment.renew("d1", now=later).certificate.id == first.id
    assert enrollment.logged()[-1].what == "device.renew"
    request = enroll.renewal_request(enrollment.path / "d2", now=later)
    assert enrollment.rejection(request, now=later) is RejectReason.REVOKED


@pytest.mark.parametrize(
    ("changes", "reason"),
    [
        ({"owner": "ward-4"}, RejectReason.WRONG_OWNER),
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
    request = sealed(identity.key, b"", **{**honest, **changes})  # type: ignore[arg-type]
    assert enrollment.rejection(request, now=NOW + 16 * DAY) is reason


# --- Revocation ------------------------------------------------------------------------------------------------------


def test_revoking_a_device_revokes_all_its_certificates(enrollment: EnrollmentHarness) -> None:
    first = enrollment.enroll("d1", url="https://localhost").certificate
    second = enrollment.renew("d1", now=NOW + 16 * DAY).certificate
    other = enrollment.enroll("d2").certificate
    message = enrollment.revoke([first.id], now=NOW + 17 * DAY)
    assert message is not None
    body, _, by = enrollment.verifier().open(message, Revocations, kind=MessageKind.REVOCATIONS, now=NOW)
    assert (by.role, body.version, body.serials) == (Role.ENROLLER, 1, (first.serial, second.serial))
    crl = x509.load_pem_x509_crl(enrollment.enroller.crl(now=NOW + 17 * DAY))
    assert len(list(crl)) == 2
    assert enrollment.revoke([str(first.serial)]) == message
    message = enrollment.revoke([str(other.serial)], now=NOW + 17 * DAY)
    assert own_message(message or b"", Revocations)[0].serials == (first.serial, second.serial, other.serial)


def test_revocation_list_merges_other_lists_with_a_higher_version(enrollment: EnrollmentHarness) -> None:
    enrollment.keyring.revoke([], now=NOW, active=Revocations(version=6, serials=(3,)))
    enrollment.import_authority()
    identity = enrollment.enroll("d1")
    message = enrollment.revoke([identity.certificate.id], now=NOW)
    assert own_message(message or b"", Revocations)[0] == Revocations(
        version=8, serials=(3, identity.certificate.serial), for_devices=(3,)
    )
    short, _ = enrollment.verifier().open_revocations(short_list(message or b""), now=NOW, short=True)
    assert short == Revocations(version=8, serials=(3,))
    again = enrollment.revoke([], now=NOW + 1)
    assert again == message


def test_enroller_cannot_revoke_a_gateway(enrollment: EnrollmentHarness) -> None:
    with pytest.raises(ConfigError, match="not enrolled at"):
        enrollment.revoke(["g-north"], now=NOW)
    with pytest.raises(ConfigError, match="not enrolled at"):
        enrollment.revoke(["3"], now=NOW)


# --- The right itself ------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("role", [role for role in Role if role is not Role.DEVICE])
def test_verifiers_reject_non_device_certificate_from_enroller(enrollment: EnrollmentHarness, role: Role) -> None:
    key = SigningKey.generate()
    certificate = Certificate(
        serial=SERIALS * enrollment.enroller.identity.certificate.serial + 99,
        role=role,
        fleet="demo",
        id="g-evil",
        site="north",
        not_before=NOW,
        not_after=NOW + DAY,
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


def test_generated_tokens_are_unique(enrollment: EnrollmentHarness) -> None:
    seen = {enrollment.token() for _ in range(20)}
    assert len(seen) == 20
    assert os.urandom(16) not in {secret(each) for each in seen}


def test_device_that_the_authority_revoked_cannot_renew(enrollment: EnrollmentHarness) -> None:
    enrollment.keyring.revoke([str(enrollment.enroll("d1").certificate.serial)], now=NOW)
    enrollment.import_authority()
    request = enroll.renewal_request(enrollment.path / "d1", now=NOW)
    assert enrollment.rejection(request, now=NOW + 20 * DAY) is RejectReason.REVOKED
    with pytest.raises(ConfigError, match="cannot move"):
        enrollment.enroller.move([Identity.load(enrollment.path / "d1").certificate.id], "south", who="alice", now=NOW)


def test_moved_device_renews_for_its_new_site_even_after_the_authority_has_copied_the_list(
    enrollment: EnrollmentHarness,
) -> None:
    before = enrollment.enroll("d1", url="https://localhost", spent=7)
    for site in ("south", "north"):
        signed = enrollment.enroller.move([before.certificate.id], site, who="alice", now=NOW)
        listed = own_message(signed or b"", Revocations)[0]
        enrollment.keyring.revoke([], now=NOW, active=listed)
        enrollment.import_authority()
        after = enrollment.renew("d1", now=NOW)
        assert (after.certificate.id, after.certificate.site, after.spent) == (before.certificate.id, site, 7)
        assert before.certificate.serial in listed.serials
        assert after.certificate.serial not in listed.serials
        before = after
    assert not list(x509.load_pem_x509_crl(enrollment.enroller.crl(now=NOW)))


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


def test_restored_registry_repeats_no_serial_after_the_audit_log_was_trimmed(enrollment: EnrollmentHarness) -> None:
    enrollment.settings = dataclasses.replace(enrollment.settings, keep_audit=3)
    registry = enrollment.settings.state / "enroll.sqlite"
    enrollment.reopen()
    backup = registry.read_bytes()
    forgotten = enrollment.enroll("first").certificate.serial
    while any("serial" in entry.about for entry in read_log(enrollment.settings.state / LOG).entries):
        enrollment.new_token()
    enrollment.enroller.close()
    registry.write_bytes(backup)
    enrollment.enroller = Enroller(enrollment.settings)
    assert not enrollment.enroller.devices()
    assert enrollment.enroll("second").certificate.serial > forgotten
