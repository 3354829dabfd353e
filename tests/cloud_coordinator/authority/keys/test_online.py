"""The trust metadata that the coordinator signs, as members verify it."""

from __future__ import annotations

import json
import shutil
from dataclasses import replace
from pathlib import Path

import pytest
from fleetfed_testing.key_directory import NOW, keeper, online, owners

from fleetfed.cloud_coordinator.authority.keys.keyring import Keyring, NewMember
from fleetfed.cloud_coordinator.authority.keys.pki import MemberRole
from fleetfed.cloud_coordinator.authority.keys.provision import update_trust
from fleetfed.cloud_coordinator.authority.keys.trust_files import render_policy
from fleetfed.cloud_coordinator.coordinator.publishing.trust import TrustPublisher
from fleetfed.shared.clock import DAY_MS
from fleetfed.shared.errors import ConfigError, RejectReason, RemoteProtocolError
from fleetfed.shared.trust import files, tuf
from fleetfed.shared.trust.identity import Identity
from fleetfed.shared.trust.policy import UNRESTRICTED_POLICY
from fleetfed.shared.wire import codec
from fleetfed.shared.wire.messages import Revocations
from fleetfed.shared.wire.trust import MAX_BUNDLE_BYTES, TrustBundle


def test_coordinator_renews_metadata_at_half_its_lifetime(keyring: Keyring, tmp_path: Path) -> None:
    coordinator = online(keyring, tmp_path)
    coordinator.start(now=NOW)
    first = coordinator.bundle
    assert not coordinator.renew(now=NOW + DAY_MS // 2 - 1)
    assert coordinator.due == NOW + DAY_MS // 2
    assert coordinator.renew(now=NOW + DAY_MS // 2)
    assert coordinator.bundle != first
    device = keeper(keyring, tmp_path)
    assert device.apply_bundle(first, now=NOW)
    assert device.apply_bundle(coordinator.bundle, now=NOW + DAY_MS // 2)


def test_metadata_signed_with_a_future_clock_is_signed_again(keyring: Keyring, tmp_path: Path) -> None:
    trust, member = online(keyring, tmp_path), keeper(keyring, tmp_path)
    trust.start(now=NOW + 40 * DAY_MS)
    assert member.apply_bundle(trust.bundle, now=NOW)
    assert trust.is_due(NOW)
    anew = online(keyring, tmp_path)
    assert anew.start(now=NOW)
    assert member.apply_bundle(anew.bundle, now=NOW)
    assert member.trust is not None
    assert member.trust.expires <= NOW + DAY_MS
    assert not anew.is_due(NOW)


def test_device_accepts_metadata_after_coordinator_state_loss(keyring: Keyring, tmp_path: Path) -> None:
    coordinator, device = online(keyring, tmp_path), keeper(keyring, tmp_path)
    for step in range(5):
        coordinator.offer(owners(keyring).bundle(), now=NOW + step)
    device.apply_bundle(coordinator.bundle, now=NOW)
    shutil.rmtree(tmp_path / "state")
    anew = online(keyring, tmp_path)
    anew.start(now=NOW + DAY_MS // 4)
    assert device.apply_bundle(anew.bundle, now=NOW + DAY_MS // 4)


def test_missing_online_key_error_names_the_key_file(keyring: Keyring, tmp_path: Path) -> None:
    (keyring.identity_directory("coordinator") / "trust" / "timestamp.key").unlink()
    with pytest.raises(ConfigError, match=r"timestamp\.key"):
        online(keyring, tmp_path).start(now=NOW)


def test_renewal_with_expired_targets_fails_as_stale(keyring: Keyring, tmp_path: Path) -> None:
    coordinator = online(keyring, tmp_path)
    coordinator.start(now=NOW)
    with pytest.raises(RemoteProtocolError) as error:
        coordinator.renew(now=NOW + 426 * DAY_MS)
    assert error.value.reason is RejectReason.STALE_TRUST
    assert coordinator.store.status(NOW + 80 * DAY_MS)["warnings"] != []


def test_bundle_not_signed_by_owners_is_rejected(keyring: Keyring, tmp_path: Path) -> None:
    coordinator = online(keyring, tmp_path)
    coordinator.start(now=NOW)
    before = coordinator.bundle
    offered = codec.decode(TrustBundle, owners(keyring).bundle(), limit=MAX_BUNDLE_BYTES)
    weak = {**offered.files, files.POLICY_FILE: render_policy(replace(UNRESTRICTED_POLICY, version=2)).encode()}
    for hostile in (
        replace(offered, files=weak),
        replace(offered, targets=offered.targets.replace(b'"version":1', b'"version":2')),
        replace(offered, roots=(offered.roots[0].replace(b'"threshold":2', b'"threshold":1'),)),
    ):
        with pytest.raises(RemoteProtocolError) as error:
            coordinator.offer(codec.encode(hostile), now=NOW)
        assert error.value.reason is RejectReason.BAD_METADATA
        assert coordinator.bundle == before


def test_older_targets_are_rejected(keyring: Keyring, tmp_path: Path) -> None:
    mine = owners(keyring)
    older = mine.bundle()
    mine.stage_targets(now=NOW, policy=replace(UNRESTRICTED_POLICY, minimum_cohort=9))
    mine.sign()
    coordinator = online(keyring, tmp_path)
    coordinator.offer(mine.bundle(), now=NOW)
    before = coordinator.bundle
    with pytest.raises(RemoteProtocolError, match="is older than the active version"):
        coordinator.offer(older, now=NOW)
    assert coordinator.bundle == before


def test_the_owners_delegate_no_metadata_to_the_enrollment_service(keyring: Keyring) -> None:
    issued = keyring.issue([NewMember(id="enroll", role=MemberRole.ENROLLER, hosts=("localhost",))], now=NOW)
    assert update_trust(keyring, issued, now=NOW) == []
    delegations = owners(keyring).targets.signed.delegations
    assert delegations is not None
    assert [each.name for each in tuf.keys_of(owners(keyring).targets.signed, tuf.ROUNDS_ROLE).values()] == [
        "coordinator"
    ]
    assert list(delegations.roles or ()) == [tuf.ROUNDS_ROLE]


def test_a_rejected_bundle_does_not_postpone_the_renewal(keyring: Keyring, tmp_path: Path) -> None:
    coordinator, bundle = online(keyring, tmp_path), owners(keyring).bundle()
    coordinator.offer(bundle, now=NOW)
    due, parts = coordinator.due, codec.decode(TrustBundle, bundle, limit=MAX_BUNDLE_BYTES)
    forged = replace(parts, files={**parts.files, files.POLICY_FILE: b"version = 9"})
    with pytest.raises(RemoteProtocolError):
        coordinator.offer(codec.encode(forged), now=due - 1)
    assert coordinator.is_due(due)


def test_policy_that_the_coordinator_does_not_understand_is_rejected(keyring: Keyring, tmp_path: Path) -> None:
    offered = codec.decode(TrustBundle, owners(keyring).bundle(), limit=MAX_BUNDLE_BYTES)
    newer = replace(offered, files={**offered.files, files.POLICY_FILE: b"limit = 1"})
    with pytest.raises(RemoteProtocolError, match=r"too old to understand policy\.limit"):
        online(keyring, tmp_path).offer(codec.encode(newer), now=NOW)


def test_each_timestamp_names_the_current_revocation_list(keyring: Keyring, tmp_path: Path) -> None:
    directory = keyring.identity_directory("coordinator")
    identity = Identity.load(directory)
    verifier = identity.verifier()
    coordinator = TrustPublisher(tmp_path, identity, directory, verifier, clock=lambda: NOW, publish=lambda _: None)
    device = keeper(keyring, tmp_path)
    coordinator.start()
    assert device.apply_bundle(coordinator.store.bundle, now=NOW)
    assert device.trust is not None
    assert device.trust.revocations == 0
    verifier.revoke(Revocations(version=7))
    coordinator.start()
    assert device.apply_bundle(coordinator.store.bundle, now=NOW)
    assert device.trust.revocations == 7


def padded(metadata: bytes) -> bytes:
    """Return metadata that is still validly signed, with additions wherever no signature reaches."""
    table = json.loads(metadata)
    table["junk"] = "x" * 1000
    table["signatures"][0]["junk"] = "x" * 1000
    table["signatures"].append({"keyid": "00" * 16, "sig": "00" * 64})
    return json.dumps(table, indent=2).encode()


def test_whoever_delivers_a_bundle_can_add_nothing_to_it(keyring: Keyring, tmp_path: Path) -> None:
    coordinator, mine = online(keyring, tmp_path), owners(keyring)
    coordinator.start(now=NOW)
    mine.stage_root(now=NOW)
    mine.sign()
    genuine = codec.decode(TrustBundle, mine.bundle(), limit=MAX_BUNDLE_BYTES)
    hostile = replace(
        genuine,
        roots=tuple(map(padded, genuine.roots)),
        targets=padded(genuine.targets),
        files={**genuine.files, "junk": bytes(60_000)},
    )
    assert coordinator.offer(codec.encode(hostile), now=NOW)
    published = codec.decode(TrustBundle, coordinator.bundle, limit=MAX_BUNDLE_BYTES)
    assert replace(published, snapshot=b"", timestamp=b"") == genuine


def test_a_root_delivered_with_fewer_signatures_does_not_lock_the_owners_out(keyring: Keyring, tmp_path: Path) -> None:
    coordinator, mine = online(keyring, tmp_path), owners(keyring)
    coordinator.start(now=NOW)
    mine.stage_root(now=NOW)
    mine.sign()
    genuine = codec.decode(TrustBundle, mine.bundle(), limit=MAX_BUNDLE_BYTES)
    root = json.loads(genuine.roots[-1])
    root["signatures"].pop()
    hostile = replace(genuine, roots=(*genuine.roots[:-1], json.dumps(root).encode()))
    assert coordinator.offer(codec.encode(hostile), now=NOW)
    mine.stage_targets(now=NOW, policy=replace(UNRESTRICTED_POLICY, minimum_cohort=9))
    mine.sign()
    assert coordinator.offer(mine.bundle(), now=NOW)
    assert coordinator.store.trust is not None
    assert coordinator.store.trust.policy.minimum_cohort == 9
