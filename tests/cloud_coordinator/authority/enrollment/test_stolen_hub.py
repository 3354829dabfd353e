"""A stolen hub can deny service, but it misleads neither the authority nor a device beyond its replacement."""

from __future__ import annotations

from dataclasses import replace
from typing import Any

import pytest
from fleetfed_testing.enrollment import NOW, EnrollmentHarness, invitation_key, sealed

from fleetfed.cloud_coordinator.authority.keys import admissions
from fleetfed.device.enrollment import enroll
from fleetfed.shared.errors import ConfigError, RejectReason, RemoteProtocolError
from fleetfed.shared.trust import admission, certificates
from fleetfed.shared.trust.certificates import Certificate
from fleetfed.shared.trust.enrollment import ANSWER
from fleetfed.shared.trust.identity import Identity
from fleetfed.shared.trust.keys import SigningKey
from fleetfed.shared.wire.enrollment import SPENT_ALL, Purpose

URL = "https://localhost"


def renew_at_thief(
    enrollment: EnrollmentHarness, certificate: Certificate, key: SigningKey | None = None, **changes: Any
) -> Identity:
    """Answer the renewal of d1 with this certificate and these fields, signed by the hub's key or by ``key``."""
    key = key or enrollment.enroller.identity.key

    def ask(_: str, request: bytes) -> bytes:
        honest = ANSWER.open(enrollment.enroller.answer(request, now=NOW)).body
        return ANSWER.close(replace(honest, certificate=certificates.issue(certificate, key), **changes), key)

    return enroll.renew(enrollment.path / "d1", now=NOW, ask=ask)


def files_of(enrollment: EnrollmentHarness) -> dict[str, bytes]:
    paths = (path for path in (enrollment.path / "d1").rglob("*") if path.is_file() and path.name != enroll.PENDING)
    return {path.name: path.read_bytes() for path in paths}


@pytest.mark.parametrize(
    ("fields", "changes"),
    [
        pytest.param({"site": "south"}, {}, id="site"),
        pytest.param({"owner": "thief"}, {}, id="owner"),
        pytest.param({"fleet": "other"}, {}, id="fleet"),
        pytest.param({"admission": b""}, {}, id="no admission"),
        pytest.param({"not_before": 2**63, "not_after": 2**64 - 1}, {}, id="dates"),
        pytest.param({}, {"key": SigningKey.from_seed(bytes(32))}, id="issuer that no successor knows"),
        pytest.param({}, {"tls_certificate": b"garbage"}, id="TLS certificate"),
        pytest.param({}, {"broker_host": "\U0001f600", "broker_port": 1}, id="host that is not TOML"),
        pytest.param({}, {"broker_host": "a..b", "broker_port": 1}, id="host that is not a name"),
    ],
)
def test_harmful_renewal_is_rejected_and_changes_no_file_of_the_device(
    enrollment: EnrollmentHarness, fields: dict[str, Any], changes: dict[str, Any]
) -> None:
    honest = enrollment.enroll("d1", url=URL).certificate
    before = files_of(enrollment)
    with pytest.raises(RemoteProtocolError):
        renew_at_thief(enrollment, replace(honest, **{"not_after": honest.not_after + 1, **fields}), **changes)
    assert files_of(enrollment) == before


def test_renewal_cannot_use_up_a_devices_privacy_budget(enrollment: EnrollmentHarness) -> None:
    honest = enrollment.enroll("d1", url=URL, spent=3).certificate
    assert renew_at_thief(enrollment, replace(honest, not_after=honest.not_after + 1), spent=SPENT_ALL).spent == 3


def test_successor_without_the_registry_takes_back_admitted_devices_and_no_revoked_one(
    enrollment: EnrollmentHarness,
) -> None:
    locked, moved, revoked = (enrollment.enroll(name, url=URL, spent=3) for name in ("locked", "moved", "revoked"))
    enrollment.lock_out([locked.certificate.id])
    enrollment.move(moved.certificate.id, "south")
    enrollment.revoke([revoked.certificate.id])
    enrollment.replace_hub()
    for name, before, site in (("locked", locked, "north"), ("moved", moved, "south")):
        after = enrollment.renew(name, now=NOW)
        certificate = enrollment.verifier().certificate(after.encoded_certificate, now=NOW)
        assert (certificate.id, certificate.site, after.spent) == (before.certificate.id, site, 3)
    assert enrollment.rejection(enroll.renewal_request(enrollment.path / "revoked", now=NOW)) is RejectReason.REVOKED


def test_successor_takes_no_device_that_the_thief_invented_or_that_bypasses_an_invitations_count(
    enrollment: EnrollmentHarness,
) -> None:
    invitation, false = enrollment.new_token(), SigningKey.generate()
    real = enrollment.enroll("d1", token=invitation.text)
    stolen = enrollment.enroller.identity.key
    enrollment.replace_hub()
    invented = replace(real.certificate, id="d-false", public_key=false.public)
    endorsement = admission.endorse(invitation_key(invitation.text), false.public)
    extra = admission.admit(invitation.token.grant, false.public, endorsement)
    uncounted = replace(invented, id=extra.id, serial=extra.serial, admission=extra.admission)
    for encoded, reason in {
        real.encoded_certificate: RejectReason.BAD_CERTIFICATE,
        certificates.issue(invented, stolen): RejectReason.BAD_CERTIFICATE,
        certificates.issue(uncounted, false): RejectReason.NOT_ENROLLED,
    }.items():
        assert enrollment.rejection(sealed(false, "", purpose=Purpose.RENEW, certificate=encoded)) is reason


def test_authority_signs_nothing_for_a_device_that_the_hub_substitutes(enrollment: EnrollmentHarness) -> None:
    asked, other = (admission.claimed_by(enrollment.enroll(name).certificate) for name in ("d1", "d2"))
    admissions.check_reported(enrollment.keyring, [asked.id], [asked])
    false = SigningKey.generate().public
    for reported in (
        [],
        [other],
        [asked, other],
        [replace(other, id=asked.id)],
        [replace(asked, serial=1)],
        [replace(asked, serial=other.serial)],
        [replace(asked, public_key=false)],
    ):
        with pytest.raises(ConfigError, match="does not match"):
            admissions.check_reported(enrollment.keyring, [asked.id], reported)


def test_hub_that_reports_a_devices_former_site_neither_saves_it_from_revocation_nor_doubles_it(
    enrollment: EnrollmentHarness,
) -> None:
    first = admission.claimed_by(enrollment.enroll("d1", url=URL).certificate)
    enrollment.move(first.id, "south")
    second = enrollment.renew("d1", now=NOW).certificate
    assert second.serial in admissions.serials_of(enrollment.keyring, [first])
    admissions.move(enrollment.keyring, [first], "north", now=NOW)
    assert second.serial in enrollment.keyring.revoked()
