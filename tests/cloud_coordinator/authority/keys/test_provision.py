"""Identity directories and the listed services follow the register of members."""

from __future__ import annotations

import stat
from pathlib import Path

from fleetfed_testing.key_directory import NOW, keeper, online, owners

from fleetfed.cloud_coordinator.authority.keys.keyring import Keyring, NewMember
from fleetfed.cloud_coordinator.authority.keys.pki import MemberRole
from fleetfed.cloud_coordinator.authority.keys.provision import update_trust
from fleetfed.shared.clock import DAY_MS
from fleetfed.shared.trust.identity import Identity
from fleetfed.shared.wire.envelope import key_id
from fleetfed.shared.wire.messages import Mode


def test_provisioned_trust_is_stale_until_coordinator_signs_it(keyring: Keyring, tmp_path: Path) -> None:
    device = keeper(keyring, tmp_path)
    assert device.trust is not None
    assert device.trust.policy.modes == (Mode.SECURE,)
    assert device.trust.expires == 0
    coordinator = online(keyring, tmp_path)
    assert coordinator.start(now=NOW)
    assert device.apply_bundle(coordinator.bundle, now=NOW)
    assert device.trust.expires == NOW + DAY_MS
    # After a restart the device needs no connection for it.
    again = keeper(keyring, tmp_path)
    assert again.trust == device.trust
    assert again.bundle == coordinator.bundle


def test_key_files_have_owner_only_permissions(keyring: Keyring) -> None:
    found = owners(keyring)
    assert [path.stem for path in found.offline_keys] == [f"{r}-{n}" for r in ("root", "targets") for n in (1, 2, 3)]
    trust = keyring.identity_directory("coordinator") / "trust"
    private = [*found.offline_keys, *found.online_keys, *trust.glob("*.key")]
    assert {stat.S_IMODE(path.stat().st_mode) for path in private} == {0o600}
    assert sorted(path.name for path in trust.glob("*.key")) == ["snapshot.key", "timestamp.key"]
    assert not list((keyring.identity_directory("d-01") / "trust").glob("*.key"))


def test_revoked_coordinator_is_removed_from_trust_metadata(keyring: Keyring, tmp_path: Path) -> None:
    issued = keyring.issue([NewMember(id="second", role=MemberRole.COORDINATOR)], now=NOW)
    update_trust(keyring, issued, now=NOW)
    old, new = (Identity.load(keyring.identity_directory(name)) for name in ("coordinator", "second"))
    device = keeper(keyring, tmp_path)
    coordinator = online(keyring, tmp_path)
    coordinator.offer(owners(keyring).bundle(), now=NOW)
    device.apply_bundle(coordinator.bundle, now=NOW)
    assert device.coordinators == {key_id(each.key.public) for each in (old, new)}
    update_trust(keyring, keyring.revoke(["coordinator"], now=NOW), now=NOW)
    coordinator.offer(owners(keyring).bundle(), now=NOW)
    device.apply_bundle(coordinator.bundle, now=NOW)
    assert device.coordinators == {key_id(new.key.public)}
