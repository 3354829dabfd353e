"""The service's part of the trust metadata tells members about revocations."""

from __future__ import annotations

import json

import pytest
from fleetfed_testing.enrollment import NOW, EnrollmentHarness

from fleetfed.cli.app import run
from fleetfed.cloud_coordinator.authority.enrollment.authority import sign_metadata
from fleetfed.cloud_coordinator.authority.keys.online import OnlineTrust
from fleetfed.cloud_coordinator.authority.keys.provision import update_trust
from fleetfed.shared.errors import ConfigError
from fleetfed.shared.trust.certificates import Role
from fleetfed.shared.trust.identity import Identity
from fleetfed.shared.trust.store import TrustStore
from fleetfed.shared.wire.trust import Directory


def test_coordinator_accepts_enroller_metadata_and_bumps_its_version(enrollment: EnrollmentHarness) -> None:
    device = enrollment.enroll("d1")
    directory = enrollment.keyring.identity_directory("coordinator")
    identity = Identity.load(directory, role=Role.COORDINATOR)
    verifier = identity.verifier()
    online = OnlineTrust(TrustStore(enrollment.path / "state" / "trust.bin", identity, verifier), identity, directory)
    assert online.start(now=NOW)
    verifier.certificate(device.encoded_certificate, now=NOW)

    enrollment.revoke([device.certificate.id], now=NOW)
    assert online.offer(sign_metadata(enrollment.enroller, now=NOW, days=7), now=NOW)
    trust = online.store.trust
    assert trust is not None
    assert trust.directory == Directory(revocations=1)
    before = trust.versions["devices"]
    assert online.offer(sign_metadata(enrollment.enroller, now=NOW, days=7), now=NOW)
    after = online.store.trust
    assert after is not None
    assert after.versions["devices"] == before + 1


def test_enroller_not_listed_by_owners_cannot_sign_metadata(enrollment: EnrollmentHarness) -> None:
    enrollment.keyring.revoke(["enroller"], now=NOW)
    update_trust(enrollment.keyring, (), now=NOW)
    enrollment.import_authority()
    with pytest.raises(ConfigError, match="does not list"):
        sign_metadata(enrollment.enroller, now=NOW, days=7)


def test_publish_with_file_option_writes_the_trust_bundle(
    enrollment: EnrollmentHarness, capsys: pytest.CaptureFixture[str]
) -> None:
    enrollment.enroll("d1")
    capsys.readouterr()
    out = enrollment.path / "bundle.bin"
    assert run(["enroller", "publish", "--file", str(out), "--dir", str(enrollment.directory), "--json"]) == 0
    assert json.loads(capsys.readouterr().out)["revocations"] == 0
    assert out.stat().st_size > 1000
    assert run(["enroller", "publish", "--dir", str(enrollment.directory)]) == 2
