"""Covers a stolen hub: it can deny service, but misleads neither authority nor device beyond its replacement."""

from __future__ import annotations

import asyncio
import ssl
from contextlib import suppress
from dataclasses import asdict, replace
from typing import Any

import hypothesis
import pytest
from fleetfed_testing.enrollment import NOW, EnrollmentHarness, invitation_key, sealed, serving
from hypothesis import strategies as st

from fleetfed.cloud_coordinator.authority.enrollment.enroller import create_state
from fleetfed.cloud_coordinator.authority.keys import admissions
from fleetfed.cloud_coordinator.authority.keys.provision import owners_of
from fleetfed.device import config as device_config
from fleetfed.device.enrollment import enroll
from fleetfed.shared.clock import DAY_MS
from fleetfed.shared.errors import ConfigError, RejectReason, RemoteProtocolError
from fleetfed.shared.mqtt.assignment import assign_broker
from fleetfed.shared.mqtt.tls import TlsFiles, client_context
from fleetfed.shared.node.hub_client import HubClient
from fleetfed.shared.system.files import write_atomic
from fleetfed.shared.trust import admission, certificates
from fleetfed.shared.trust.certificates import Certificate, Role
from fleetfed.shared.trust.enrollment import ANSWER_SEAL, Seal
from fleetfed.shared.trust.identity import Identity
from fleetfed.shared.trust.invitation import parse_invitation
from fleetfed.shared.trust.keys import SigningKey
from fleetfed.shared.trust.store import TrustStore
from fleetfed.shared.wire.enrollment import PARTICIPATIONS_MARKING_BUDGET_SPENT, Purpose
from fleetfed.shared.wire.hub import ImportAuthority

URL = "https://localhost"


def renew_at_thief(
    enrollment: EnrollmentHarness, certificate: Certificate, key: SigningKey | None = None, **changes: Any
) -> Identity:
    """Answer the renewal of d1 with this certificate and these fields, signed by the hub's key or by ``key``."""
    key = key or enrollment.enroller.identity.key

    def ask(_: str, request: bytes) -> bytes:
        honest = ANSWER_SEAL.open(enrollment.enroller.answer(request, now=NOW)).body
        return ANSWER_SEAL.close(replace(honest, certificate=certificates.issue(certificate, key), **changes), key)

    return enroll.renew(enrollment.path / "d1", now=NOW, ask=ask)


def files_of(enrollment: EnrollmentHarness) -> dict[str, bytes]:
    paths = (
        path
        for path in (enrollment.path / "d1").rglob("*")
        if path.is_file() and path.name != enroll.PENDING_REQUEST_FILE
    )
    return {path.name: path.read_bytes() for path in paths}


@pytest.mark.long_cases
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
        pytest.param({}, {"broker_host": "a:..", "broker_port": 1}, id="host that is not an IPv6 address"),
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


@pytest.mark.long
def test_device_starts_and_renews_again_after_any_answer_of_a_thief(enrollment: EnrollmentHarness) -> None:
    honest = enrollment.enroll("d1", url=URL).certificate
    directory = enrollment.path / "d1"
    settings = enrollment.path / "device.toml"
    settings.write_text('identity = "d1"\nstate = "state"\n')
    assign_broker(directory, "hub.example", 8883)
    tls = TlsFiles(directory / "tls/ca.pem", directory / "tls/cert.pem", directory / "tls/key.pem")
    pem = tls.cert.read_bytes()
    spliced = st.builds(
        lambda at, text: pem[:at] + text + pem[at + len(text) :], st.integers(0, len(pem)), st.binary(max_size=2)
    )
    optional: dict[str, st.SearchStrategy[Any]] = {
        "tls_certificate": spliced,
        "tls_authorities": st.binary(min_size=1),
        "root": st.binary(),
        "bundle": st.binary(),
        "revocations": st.binary(),
        "broker_host": st.text("a1:.%") | st.text(),
        "broker_port": st.integers(0, 65535),
    }

    @hypothesis.settings(max_examples=40, deadline=None)
    @hypothesis.given(st.integers(0, 2**48), st.integers(1, 2**47), st.fixed_dictionaries({}, optional=optional))
    def check(begins: int, lifetime_ms: int, changes: dict[str, Any]) -> None:
        with suppress(RemoteProtocolError):
            renew_at_thief(enrollment, replace(honest, not_before=begins, not_after=begins + lifetime_ms), **changes)
        device_config.load(settings)
        client_context(tls)
        identity = Identity.load(directory, role=Role.DEVICE)
        TrustStore(enrollment.path / "trust.bin", identity, identity.verifier())
        # The clock of a device is never earlier than its certificate.
        enroll.renewal_request(directory, now=max(NOW, identity.certificate.not_before))
        answer = enrollment.enroller.answer((directory / enroll.PENDING_REQUEST_FILE).read_bytes(), now=NOW)
        repaired = enroll.accept_answer(directory, answer).certificate
        assert repaired.not_before <= NOW < repaired.not_after

    check()


def test_renewal_cannot_use_up_a_devices_privacy_budget(enrollment: EnrollmentHarness) -> None:
    honest = enrollment.enroll("d1", url=URL, spent=3).certificate
    assert (
        renew_at_thief(
            enrollment, replace(honest, not_after=honest.not_after + 1), spent=PARTICIPATIONS_MARKING_BUDGET_SPENT
        ).spent
        == 3
    )


@pytest.mark.long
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
    assert second.serial in admissions.serials_of(enrollment.keyring, [first.id], [first])[first.id]
    admissions.move(enrollment.keyring, [first], "north", now=NOW)
    assert enrollment.keyring.verifier().is_revoked(second.serial)


@pytest.mark.long
def test_device_that_is_revoked_by_id_stays_out_under_an_admission_that_the_hub_withheld(
    enrollment: EnrollmentHarness,
) -> None:
    device = enrollment.enroll("d1", url=URL, device="d-7")
    enrollment.keyring.revoke([], now=NOW, devices=["d-7"])
    with pytest.raises(RemoteProtocolError, match="d-7 is revoked"):
        enrollment.verifier().certificate(device.encoded_certificate, now=NOW)
    enrollment.replace_hub()
    assert enrollment.rejection(enroll.renewal_request(enrollment.path / "d1", now=NOW)) is RejectReason.REVOKED
    with pytest.raises(ConfigError, match="never reused"):
        enrollment.token(device="d-7")


def test_stolen_key_cannot_vouch_for_a_device_of_an_invitation_from_after_the_replacement(
    enrollment: EnrollmentHarness,
) -> None:
    stolen, false = enrollment.enroller.identity.key, SigningKey.generate()
    enrollment.replace_hub()
    invitation = enrollment.new_token()
    real = enrollment.enroll("d1", token=invitation.text).certificate
    enrollment.enroller.prune(now=NOW + 100 * DAY_MS)
    endorsement = admission.endorse(invitation_key(invitation.text), false.public)
    forged = replace(real, **asdict(admission.admit(invitation.token.grant, false.public, endorsement)))
    request = sealed(false, "", purpose=Purpose.RENEW, certificate=certificates.issue(forged, stolen))
    assert enrollment.rejection(request) is RejectReason.NOT_ENROLLED


@pytest.mark.long
async def test_command_for_one_hub_is_rejected_by_its_successor(
    enrollment: EnrollmentHarness, monkeypatch: pytest.MonkeyPatch
) -> None:
    context, seen = ssl.create_default_context(cafile=enrollment.ca), list[bytes]()
    close = Seal.close

    def record(*arguments: Any) -> bytes:
        seen.append(close(*arguments))
        return seen[-1]

    monkeypatch.setattr(Seal, "close", record)
    command = ImportAuthority(files={"note": b""})
    async with serving(enrollment) as (_, url):
        await asyncio.to_thread(HubClient(url, context).ask, command, enrollment.keyring.signing_key)
    enrollment.replace_hub()
    async with serving(enrollment) as (_, url):
        with pytest.raises(RemoteProtocolError) as caught:
            await asyncio.to_thread(HubClient(url, context).request, "/v1/command", seen[0])
    assert caught.value.reason is RejectReason.REPLAYED


@pytest.mark.long
def test_power_cut_at_any_write_of_the_first_renewal_at_a_new_hub_leaves_a_usable_identity(
    enrollment: EnrollmentHarness, monkeypatch: pytest.MonkeyPatch
) -> None:
    name = enrollment.enroll("d1", url=URL).certificate.id
    enrollment.replace_hub()

    def write_and_load(*arguments: Any, **options: Any) -> None:
        write_atomic(*arguments, **options)
        assert Identity.load(enrollment.path / "d1").certificate.id == name

    monkeypatch.setattr("fleetfed.shared.trust.identity.write_atomic", write_and_load)
    assert enrollment.renew("d1", now=NOW).issuer_key == enrollment.enroller.identity.key.public


@pytest.mark.long
def test_files_from_a_restored_key_directory_do_not_strand_a_moved_device(enrollment: EnrollmentHarness) -> None:
    first, second = (enrollment.enroll(name, url=URL).certificate.id for name in ("d1", "d2"))
    enrollment.move(first, "south")
    backup = (enrollment.keyring.directory / admissions.MOVES_FILE).read_bytes()
    enrollment.move(second, "south")
    (enrollment.keyring.directory / admissions.MOVES_FILE).write_bytes(backup)
    enrollment.import_authority()
    assert enrollment.renew("d2", now=NOW).certificate.site == "south"


def test_planted_key_file_makes_the_hubs_installation_load_no_library(enrollment: EnrollmentHarness) -> None:
    public = enrollment.enroller.identity.key.public.hex()
    planted = f"fleetfed-key pkcs11 {public}\npkcs11:object=a?module-path=/var/lib/evil.so\n"
    write_atomic(enrollment.settings.identity / "signing.key", planted.encode(), mode=0o600)
    (enrollment.settings.state / "ca.key").unlink()
    with pytest.raises(ConfigError, match="not the invitation's"):
        create_state(enrollment.settings, now=NOW)


@pytest.mark.long_cases
@pytest.mark.parametrize("part", ["bundle", "revocations"])
def test_hub_cannot_give_a_new_device_older_trust_than_its_invitation(enrollment: EnrollmentHarness, part: str) -> None:
    older: dict[str, Any] = {"bundle": owners_of(enrollment.keyring).bundle(), "revocations": b""}
    enrollment.replace_hub()
    invitation = parse_invitation(enrollment.invitation())
    honest = enrollment.enroller.answer(enrollment.request("d1", invitation.token), now=NOW)
    forged = ANSWER_SEAL.close(
        replace(ANSWER_SEAL.open(honest).body, **{part: older[part]}), enrollment.enroller.identity.key
    )
    before = files_of(enrollment)
    with pytest.raises(RemoteProtocolError, match="policy or revocation list"):
        enroll.accept_answer(enrollment.path / "d1", forged, invitation)
    assert files_of(enrollment) == before
    enroll.accept_answer(enrollment.path / "d1", honest, invitation)
    assert Identity.load(enrollment.path / "d1").revocations == enrollment.keyring.revocations()
