"""Who may give which command to the enrollment service."""

from __future__ import annotations

import pytest
from fleetfed_testing.enrollment import NOW, EnrollmentHarness

from fleetfed.cloud_coordinator.authority.enrollment.authority import public_files
from fleetfed.cloud_coordinator.authority.enrollment.commands import execute
from fleetfed.cloud_coordinator.authority.keys import admissions
from fleetfed.cloud_coordinator.authority.keys.keyring import NewMember
from fleetfed.cloud_coordinator.authority.keys.pki import MemberRole
from fleetfed.cloud_coordinator.authority.keys.provision import update_trust
from fleetfed.shared.errors import ConfigError, RemoteProtocolError
from fleetfed.shared.trust.enrollment import COMMAND_SEAL
from fleetfed.shared.trust.identity import Identity
from fleetfed.shared.trust.keys import SigningKey
from fleetfed.shared.wire import hub


def send(enrollment: EnrollmentHarness, operation: hub.HubOperation, key: SigningKey, certificate: bytes = b"") -> None:
    sealed = COMMAND_SEAL.close(hub.HubCommand(operation=operation, addressee=bytes(32), certificate=certificate), key)
    execute(enrollment.enroller, COMMAND_SEAL.open(sealed), now=NOW)


def test_only_an_unrevoked_operator_of_the_whole_fleet_may_give_commands(enrollment: EnrollmentHarness) -> None:
    keyring, device = enrollment.keyring, enrollment.enroll("d1", device="d-1")
    people = [
        NewMember(id="left", role=MemberRole.OPERATOR),
        NewMember(id="local", role=MemberRole.OPERATOR, site="north"),
        NewMember(id="viewer", role=MemberRole.VIEWER),
        NewMember(id="publisher", role=MemberRole.KEY_PUBLISHER),
        NewMember(id="alice", role=MemberRole.OPERATOR),
    ]
    update_trust(keyring, keyring.issue(people, now=NOW), now=NOW)
    keyring.revoke(["left"], now=NOW)
    enrollment.import_authority()
    *others, alice = (Identity.load(keyring.identity_directory(each.id)) for each in keyring.members)
    signers = [(each.key, each.encoded_certificate) for each in (*others, device)]
    for operation in (
        hub.ListEnrollments(),
        hub.FindDevices(names=("d-1",)),
        hub.LockOut(names=("d-1",)),
        hub.Unlock(names=("d-1",)),
    ):
        before = enrollment.snapshot()
        for signer in (*signers, (device.key, alice.encoded_certificate), (device.key, b"")):
            with pytest.raises(RemoteProtocolError):
                send(enrollment, operation, *signer)
        assert enrollment.snapshot() == before
        send(enrollment, operation, alice.key, alice.encoded_certificate)
    _, grant = admissions.invite(keyring, now=NOW)
    invite = hub.InviteDevices(grant=grant, lifetime=1000, root=alice.root, bundle=alice.bundle)
    for reserved in (invite, hub.ImportAuthority(files=public_files(keyring)), hub.FetchBrokerFiles()):
        with pytest.raises(RemoteProtocolError):
            send(enrollment, reserved, alice.key, alice.encoded_certificate)


def test_outdated_key_directory_cannot_undo_a_revocation(enrollment: EnrollmentHarness) -> None:
    keyring = enrollment.keyring
    outdated = public_files(keyring)
    keyring.revoke(["g-north"], now=NOW)
    send(enrollment, hub.ImportAuthority(files=public_files(keyring)), keyring.signing_key)
    with pytest.raises(ConfigError, match="latest copy"):
        send(enrollment, hub.ImportAuthority(files=outdated), keyring.signing_key)
