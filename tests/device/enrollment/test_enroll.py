"""The device's side of enrollment: what a crash leaves, answers that are not for us, and renewal while rounds go on."""

from __future__ import annotations

import dataclasses
from typing import Any

import pytest
from fleetfed_testing.enrollment import NOW, EnrollmentHarness

from fleetfed.device.enrollment import csr, enroll
from fleetfed.device.enrollment.config import EnrollmentConfig
from fleetfed.device.storage.ledger import PrivacySpending
from fleetfed.shared.errors import ConfigError, RejectReason, RemoteProtocolError
from fleetfed.shared.node.hub_client import fetch_ca
from fleetfed.shared.system.files import write_atomic
from fleetfed.shared.trust.enrollment import ANSWER_SEAL
from fleetfed.shared.trust.identity import Identity
from fleetfed.shared.wire.enrollment import PARTICIPATIONS_MARKING_BUDGET_SPENT


def test_keys_are_generated_once_per_invitation_with_owner_only_permissions(enrollment: EnrollmentHarness) -> None:
    directory = enrollment.path / "d1"
    token = enrollment.token()
    enrollment.request("d1", token)
    before = (directory / "signing.key").read_bytes(), (directory / "tls" / "key.pem").read_bytes()
    request = enrollment.request("d1", token, hardware="renamed")
    assert before == ((directory / "signing.key").read_bytes(), (directory / "tls" / "key.pem").read_bytes())
    for path in (directory / "signing.key", directory / "tls" / "key.pem", directory / enroll.PENDING_REQUEST_FILE):
        assert path.stat().st_mode & 0o077 == 0
    assert before[0] not in request
    assert csr.seed_of(before[1]) not in request
    enrollment.request("d1", enrollment.token())
    assert (directory / "signing.key").read_bytes() != before[0]


def test_accepting_a_response_can_be_retried_after_a_crash_at_any_write(
    enrollment: EnrollmentHarness, monkeypatch: pytest.MonkeyPatch
) -> None:
    answer = enrollment.enroller.answer(enrollment.request("d1", enrollment.token()), now=NOW)
    directory = enrollment.path / "d1"

    class PowerCutError(Exception):
        pass

    for survives in range(20):
        left = iter(range(survives))

        def cut(*arguments: Any, **options: Any) -> None:
            if next(left, None) is None:  # noqa: B023
                raise PowerCutError
            write_atomic(*arguments, **options)

        with monkeypatch.context() as patch:
            for module in ("device.enrollment.enroll", "shared.trust.identity", "shared.trust.keys"):
                patch.setattr(f"fleetfed.{module}.write_atomic", cut)
            try:
                identity = enroll.accept_answer(directory, answer)
                break
            except PowerCutError:
                assert (directory / enroll.PENDING_REQUEST_FILE).exists()
                with pytest.raises(ConfigError):
                    Identity.load(directory)
    assert survives > 3
    assert Identity.load(directory) == identity


def test_enrollment_response_for_another_device_is_rejected(enrollment: EnrollmentHarness) -> None:
    first = enrollment.enroller.answer(enrollment.request("d1", enrollment.token()), now=NOW)
    enrollment.request("d2", enrollment.token())
    with pytest.raises(RemoteProtocolError) as caught:
        enroll.accept_answer(enrollment.path / "d2", first)
    assert caught.value.reason is RejectReason.WRONG_SENDER
    assert not (enrollment.path / "d2" / "fleet.toml").exists()


@pytest.mark.long_cases
@pytest.mark.parametrize(
    "changes",
    [
        {"authority": bytes(32)},
        {"issuer": b"no certificate"},
        {"certificate": b"no certificate"},
        {"tls_certificate": b"no certificate"},
    ],
)
def test_invalid_enrollment_response_is_rejected_and_request_stays_pending(
    enrollment: EnrollmentHarness, changes: dict[str, object]
) -> None:
    honest = ANSWER_SEAL.open(enrollment.enroller.answer(enrollment.request("d1", enrollment.token()), now=NOW)).body
    bent = ANSWER_SEAL.close(dataclasses.replace(honest, **changes), enrollment.enroller.identity.key)  # type: ignore[arg-type]
    with pytest.raises(RemoteProtocolError):
        enroll.accept_answer(enrollment.path / "d1", bent)
    assert not (enrollment.path / "d1" / "fleet.toml").exists()
    assert (enrollment.path / "d1" / enroll.PENDING_REQUEST_FILE).exists()


@pytest.mark.parametrize("url", ["http://localhost", "localhost", "https://", "https://u@localhost"])
def test_enrollment_url_without_https_is_rejected(url: str) -> None:
    with pytest.raises(ConfigError, match="Expected https"):
        fetch_ca(url, bytes(16))


def test_reenrollment_with_a_new_key_starts_with_an_exhausted_privacy_budget(enrollment: EnrollmentHarness) -> None:
    first = enrollment.enroll("d1")
    enrollment.revoke([first.certificate.id], now=NOW)
    notes = EnrollmentConfig(hardware="SN-d1")
    request = enroll.first_request(enrollment.path / "again", enrollment.token(), config=notes, now=NOW)
    again = enroll.accept_answer(enrollment.path / "again", enrollment.enroller.answer(request, now=NOW))
    assert Identity.load(enrollment.path / "again").spent == PARTICIPATIONS_MARKING_BUDGET_SPENT
    assert PrivacySpending().with_at_least(again.spent).participations == PARTICIPATIONS_MARKING_BUDGET_SPENT
    assert PrivacySpending(participations=3).with_at_least(first.spent).participations == 3


@pytest.mark.parametrize("seal", [False, True])
def test_planted_key_file_makes_enrollment_load_no_library(enrollment: EnrollmentHarness, seal: bool) -> None:
    token = enrollment.token()
    enrollment.request("d1", token)
    planted = f"fleetfed-key pkcs11 {bytes(32).hex()}\npkcs11:object=a?module-path=/var/lib/evil.so\n"
    write_atomic(enrollment.path / "d1" / "signing.key", planted.encode(), mode=0o600)
    with pytest.raises(ConfigError, match="generates its own key"):
        enroll.first_request(enrollment.path / "d1", token, config=EnrollmentConfig(), now=NOW, seal=seal)
