"""A hub's certificate counts only with the authority's admission, which fixes every field but the dates."""

from __future__ import annotations

from dataclasses import asdict, replace
from typing import Any

import pytest

from fleetfed.shared.errors import RejectReason, RemoteProtocolError
from fleetfed.shared.trust import admission
from fleetfed.shared.trust.certificates import SERIALS_PER_INVITATION, Certificate, RevokedSerials, Role, issue
from fleetfed.shared.trust.enrollment import enrollment_authority
from fleetfed.shared.trust.keys import SigningKey
from fleetfed.shared.trust.verifier import Authority, Verifier
from fleetfed.shared.wire.admission import MAX_INVITATION_NUMBER, Grant
from fleetfed.shared.wire.envelope import MAX_CERTIFICATE_BYTES
from fleetfed.shared.wire.messages import Revocations

AUTHORITY, HUB, DEVICE, FALSE = (SigningKey.from_seed(bytes([number]) * 32) for number in range(4))
INVITATION = admission.invitation_key(bytes(16))
GRANT = Grant(number=7, key=INVITATION.public, site="north", owner="ward-3")
NOW = 1_800_000_000_000


def certificate(
    grant: Grant = GRANT,
    *,
    device: SigningKey = DEVICE,
    signer: SigningKey = AUTHORITY,
    invitation: SigningKey = INVITATION,
    fleet: str = "fleet",
) -> Certificate:
    signed = admission.sign_grant(grant, fleet, signer)
    admitted = admission.admit(signed, device.public, admission.endorse(invitation, device.public))
    return Certificate(**asdict(admitted), role=Role.DEVICE, fleet="fleet", not_before=NOW, not_after=NOW + 1)


def verifier(*revoked: int) -> Verifier:
    made = Verifier("fleet", AUTHORITY.public)
    made.trust([enrollment_authority(HUB.public), Authority(AUTHORITY.public, frozenset(Role))])
    made.revoke(Revocations(version=1, serials=revoked))
    return made


def rejection(forged: Certificate, *revoked: int) -> RejectReason:
    with pytest.raises(RemoteProtocolError) as caught:
        verifier(*revoked).certificate(issue(forged, HUB), now=NOW)
    return caught.value.reason


@pytest.mark.parametrize("name", ["", "d-7"])
def test_admitted_device_is_accepted_with_its_named_or_derived_id(name: str) -> None:
    honest = certificate(replace(GRANT, device=name))
    assert verifier().certificate(issue(honest, HUB), now=NOW) == honest
    assert honest.id == (name or f"d-{DEVICE.id.hex()[:20]}")


@pytest.mark.parametrize("name", ["", "d-7"])
@pytest.mark.parametrize(
    "changes",
    [
        {"admission": b""},
        {"admission": bytes(160)},
        {"site": "south"},
        {"owner": "invented"},
        {"site": "northw", "owner": "ard-3"},
        {"id": "d-twin"},
        {"id": "g-north"},
        {"serial": 1},
        {"serial": 2**64 - 1},
        {"public_key": FALSE.public},
        {"public_key": FALSE.public, "id": admission.derived_id(FALSE.public)},
        {"role": Role.GATEWAY},
        {"role": Role.AUTHORITY},
    ],
    ids=lambda changes: "+".join(changes),
)
def test_hub_cannot_change_a_field_of_an_admitted_device(name: str, changes: dict[str, Any]) -> None:
    assert rejection(replace(certificate(replace(GRANT, device=name)), **changes)) is RejectReason.BAD_CERTIFICATE


@pytest.mark.parametrize(
    "forgery",
    [{"signer": HUB}, {"signer": INVITATION}, {"invitation": HUB}, {"invitation": DEVICE}, {"fleet": "other"}],
    ids=["hub grants", "invitation grants", "hub endorses", "device endorses", "grant of another fleet"],
)
def test_hub_cannot_admit_a_device_without_the_authority_and_an_invitation(forgery: dict[str, Any]) -> None:
    assert rejection(certificate(device=FALSE, **forgery)) is RejectReason.BAD_CERTIFICATE


@pytest.mark.parametrize("step", [1, SERIALS_PER_INVITATION])
def test_hub_cannot_bring_back_a_revoked_device_with_new_dates_or_another_serial(step: int) -> None:
    honest = certificate()
    assert rejection(replace(honest, not_after=NOW + 9), honest.serial) is RejectReason.REVOKED
    assert rejection(replace(honest, serial=honest.serial + step), honest.serial) is RejectReason.BAD_CERTIFICATE


def test_revoked_invitation_revokes_its_devices_even_those_that_nobody_has_seen() -> None:
    for device in (DEVICE, FALSE):
        assert rejection(certificate(device=device), GRANT.number * SERIALS_PER_INVITATION) is RejectReason.REVOKED
    other = issue(certificate(replace(GRANT, number=8)), HUB)
    verifier(GRANT.number * SERIALS_PER_INVITATION).certificate(other, now=NOW)


def test_revoked_device_or_server_takes_no_other_member_with_it() -> None:
    revoked = RevokedSerials([0, 7, 7 * SERIALS_PER_INVITATION + 1])
    assert [
        each for each in (1, 7, 7 * SERIALS_PER_INVITATION + 1, 7 * SERIALS_PER_INVITATION + 2) if each in revoked
    ] == [7, 7 * SERIALS_PER_INVITATION + 1]
    assert SERIALS_PER_INVITATION + 1 in RevokedSerials([SERIALS_PER_INVITATION])
    assert SERIALS_PER_INVITATION in RevokedSerials([SERIALS_PER_INVITATION])


def test_certificate_with_the_longest_names_and_the_last_number_fits() -> None:
    names: dict[str, Any] = {"site": "s" * 48, "owner": "o" * 48, "device": "d" * 48}
    longest = replace(certificate(replace(GRANT, number=MAX_INVITATION_NUMBER, **names)), fleet="f" * 48)
    assert len(issue(longest, HUB)) <= MAX_CERTIFICATE_BYTES
    assert longest.serial < 2**63


def test_derivations_match_known_vectors() -> None:
    key = admission.invitation_key(bytes(16))
    assert key.public.hex() == "0a11d1577a730a94764b2c34a50c782acc894a91adc2e86bec56190201b08afe"
    assert certificate().serial == 33854308237
    assert admission.label_of(0x5E884898) == "i-5e884898eb"
    assert certificate().admission[32:].hex()[::16] == "575bb6939fbd9bb8"


@pytest.mark.parametrize("number", [1, 0x5E884898, MAX_INVITATION_NUMBER])
def test_label_gives_its_number_back(number: int) -> None:
    assert admission.number_of(admission.label_of(number)) == number


@pytest.mark.parametrize(
    "text", ["i-5e884899eb", "i-5e884898", "d-5e884898eb", admission.label_of(0), admission.label_of(2**31)]
)
def test_mistyped_or_impossible_label_names_no_invitation(text: str) -> None:
    assert admission.number_of(text) is None


def test_new_numbers_range_from_one_to_the_last_invitation(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("secrets.randbelow", lambda _: 0)
    assert admission.new_number() == 1
    monkeypatch.setattr("secrets.randbelow", lambda bound: bound - 1)
    assert admission.new_number() == MAX_INVITATION_NUMBER


def test_revoked_id_locks_out_an_enrolled_device_but_not_a_member_of_the_authority() -> None:
    enrolled = certificate()
    checking = verifier()
    checking.revoke(Revocations(version=2, devices=(enrolled.id,)))
    with pytest.raises(RemoteProtocolError, match="is revoked"):
        checking.certificate(issue(enrolled, HUB), now=NOW)
    checking.certificate(issue(replace(enrolled, admission=b""), AUTHORITY), now=NOW)
