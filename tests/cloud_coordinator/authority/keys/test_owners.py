"""The owners' directory: staging, thresholds and the rotation of keys."""

from __future__ import annotations

from pathlib import Path

import pytest
from fleetfed_testing.key_directory import NOW, keeper, move_away, online, owners

from fleetfed.cloud_coordinator.authority.keys.keyring import Keyring
from fleetfed.cloud_coordinator.authority.keys.owners import Owners
from fleetfed.cloud_coordinator.authority.keys.provision import make_trust, update_trust
from fleetfed.shared.errors import ConfigError, StorageError
from fleetfed.shared.trust import tuf
from fleetfed.shared.trust.keys import SigningKey


@pytest.mark.long_cases
@pytest.mark.parametrize("role", ["root", "targets", "snapshot", "timestamp"])
def test_keys_of_every_role_can_be_replaced(keyring: Keyring, tmp_path: Path, role: str) -> None:
    coordinator, device = online(keyring, tmp_path), keeper(keyring, tmp_path)
    coordinator.start(now=NOW)
    device.apply_bundle(coordinator.bundle, now=NOW)
    mine = owners(keyring)
    before = set(tuf.keys_of(mine.root.signed, role))
    mine.stage_root(now=NOW, rotate=role)
    if role == "targets":
        mine.stage_targets(now=NOW)
    assert mine.sign() == []
    assert not before & set(tuf.keys_of(owners(keyring).root.signed, role))
    update_trust(keyring, keyring.members, now=NOW)
    coordinator.offer(owners(keyring).bundle(), now=NOW)
    assert device.apply_bundle(coordinator.bundle, now=NOW)
    assert device.trust is not None
    assert device.trust.versions["root"] == 2


def test_targets_key_rotation_requires_root_signatures(keyring: Keyring, tmp_path: Path) -> None:
    vault = move_away(keyring, tmp_path)
    mine = owners(keyring)
    assert mine.stage_root(now=NOW, rotate="targets", remove=["targets-2"]) == ["targets-2.2"]
    # The other two keys had signed the current metadata, so only the root is missing.
    assert {each.role for each in mine.sign()} == {"root"}
    assert mine.sign([SigningKey.load(vault["root-1"]), SigningKey.load(vault["root-2"])]) == []
    assert owners(keyring).root.signed.version == 2


def test_corrupt_or_missing_trust_directory_error_suggests_restore(keyring: Keyring) -> None:
    trust = keyring.directory / "trust"
    (trust / "targets.json").write_bytes(b"{")
    with pytest.raises(StorageError, match="backup"):
        owners(keyring)
    with pytest.raises(ConfigError, match="Restore it"):
        Owners(trust / "nowhere")


def test_metadata_is_never_overwritten(keyring: Keyring) -> None:
    with pytest.raises(ConfigError, match="already"):
        make_trust(keyring, now=NOW)


@pytest.mark.parametrize(
    ("rotate", "remove", "words"), [("owners", (), "is not one of"), ("root", ("root-9",), "no key 'root-9'")]
)
def test_an_unknown_role_or_key_stages_nothing(
    keyring: Keyring, rotate: str, remove: tuple[str, ...], words: str
) -> None:
    mine = owners(keyring)
    before = mine.offline_keys
    with pytest.raises(ConfigError, match=words):
        mine.stage_root(now=NOW, rotate=rotate, remove=remove)
    assert (mine.staged(tuf.Root), mine.offline_keys) == (None, before)


def test_root_that_invalidates_targets_waits_for_targets_signatures(keyring: Keyring) -> None:
    mine = owners(keyring)
    mine.stage_root(now=NOW, rotate="targets")
    assert [(each.role, each.needs) for each in mine.sign()] == [("targets", 2)]
    assert owners(keyring).root.signed.version == 1


@pytest.mark.parametrize(
    ("lost", "words"), [("roots/1.json", "a version is missing"), ("targets.json", "targets.json")]
)
def test_missing_trust_file_raises_storage_error(keyring: Keyring, lost: str, words: str) -> None:
    mine = owners(keyring)
    mine.stage_root(now=NOW)
    assert mine.sign() == []
    (mine.directory / lost).unlink()
    with pytest.raises(StorageError, match=words):
        owners(keyring)
