"""Unsigned trust metadata: what it delegates, and which bytes it pins."""

from __future__ import annotations

import hashlib

import pytest
from fleetfed_testing.key_directory import NOW

from fleetfed.cloud_coordinator.authority.keys import authoring
from fleetfed.shared.trust import files, tuf
from fleetfed.shared.trust.keys import SigningKey


def key(name: str) -> tuf.Ed25519Key:
    return tuf.Ed25519Key.of(SigningKey.generate().public, name)


def test_each_role_of_a_root_has_its_own_keys_and_threshold() -> None:
    roles = {name: authoring.Signers(keys=[key(name)]) for name in ("targets", "snapshot", "timestamp")}
    roles["root"] = authoring.Signers(keys=[key("a"), key("b"), key("c")], threshold=2)
    root = tuf.parse(tuf.Root, authoring.root(4, NOW, roles).to_bytes()).signed
    assert (root.version, tuf.to_unix_ms(root.expires)) == (4, NOW)
    for name, signers in roles.items():
        assert {each.name for each in tuf.keys_of(root, name).values()} == {each.name for each in signers.keys}
        assert root.roles[name].threshold == signers.threshold


@pytest.mark.parametrize("path", [files.POLICY_FILE, files.AUTHORITIES_FILE])
def test_owner_files_are_not_delegated_to_online_roles(path: str) -> None:
    delegations = authoring.targets(1, NOW, {}, rounds=[key("c")]).signed.delegations
    assert delegations is not None
    assert not list(delegations.get_roles_for_target(path))


def test_metadata_chain_pins_versions_and_hashes() -> None:
    policy = b"version = 1"
    targets = authoring.targets(3, NOW, {files.POLICY_FILE: policy}, rounds=[key("c")])
    snapshot = authoring.snapshot(5, NOW, {tuf.TARGETS_METADATA_FILE: targets.to_bytes()})
    timestamp = authoring.timestamp(8, NOW, snapshot.to_bytes(), issued=NOW - 1, revocations=0)
    listed, current = snapshot.signed.meta[tuf.TARGETS_METADATA_FILE], timestamp.signed.snapshot_meta
    assert (listed.version, current.version) == (3, 5)
    assert [targets.signed.targets[files.POLICY_FILE].hashes, listed.hashes, current.hashes] == [
        {"sha256": hashlib.sha256(data).hexdigest()} for data in (policy, targets.to_bytes(), snapshot.to_bytes())
    ]
