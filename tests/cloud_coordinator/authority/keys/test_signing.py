"""Staged metadata travels to the keys of the owners as a file, and comes back signed."""

from __future__ import annotations

import json
from dataclasses import replace
from pathlib import Path

import pytest
from fleetfed_testing.key_directory import NOW, keeper, move_away, online, owners

from fleetfed.cloud_coordinator.authority.keys import signing
from fleetfed.cloud_coordinator.authority.keys.keyring import Keyring
from fleetfed.cloud_coordinator.authority.keys.trust_files import render_policy
from fleetfed.shared.errors import ConfigError
from fleetfed.shared.trust import files
from fleetfed.shared.trust.keys import SigningKey
from fleetfed.shared.trust.policy import UNRESTRICTED_POLICY
from fleetfed.shared.wire.messages import Mode
from fleetfed.shared.wire.trust import MAX_BUNDLE_BYTES


def test_a_policy_takes_effect_once_enough_owners_signed(keyring: Keyring, tmp_path: Path) -> None:
    vault = move_away(keyring, tmp_path)
    coordinator, device = online(keyring, tmp_path), keeper(keyring, tmp_path)
    coordinator.start(now=NOW)
    device.apply_bundle(coordinator.bundle, now=NOW)

    mine = owners(keyring)
    mine.stage_targets(now=NOW, policy=replace(UNRESTRICTED_POLICY, minimum_cohort=20))
    (missing,) = mine.sign()
    assert (missing.role, missing.needs) == ("targets", 2)
    request = tmp_path / "request.json"
    signing.export(mine, request)
    assert "minimum_cohort = 20" in signing.policy_in(request)
    assert signing.sign_file(request, [SigningKey.load(vault["targets-1"])]) == [
        "targets 2, which expires on 2028-03-15"
    ]
    (missing,) = signing.import_signatures(owners(keyring), request)
    assert missing.needs == 1
    assert "targets-1" not in missing.by
    signing.sign_file(request, [SigningKey.load(vault["targets-3"])])
    assert signing.import_signatures(owners(keyring), request) == []

    assert owners(keyring).policy == replace(UNRESTRICTED_POLICY, version=2, minimum_cohort=20)
    assert coordinator.offer(owners(keyring).bundle(), now=NOW)
    assert device.apply_bundle(coordinator.bundle, now=NOW)
    assert device.trust is not None
    assert device.trust.policy.minimum_cohort == 20


def test_signing_request_with_tampered_policy_is_rejected(keyring: Keyring, tmp_path: Path) -> None:
    vault = move_away(keyring, tmp_path)
    mine = owners(keyring)
    mine.stage_targets(now=NOW, policy=UNRESTRICTED_POLICY)
    request = tmp_path / "request.json"
    signing.export(mine, request)
    table = json.loads(request.read_text())
    table["files"][files.POLICY_FILE] = render_policy(replace(UNRESTRICTED_POLICY, version=2, modes=(Mode.SECURE,)))
    request.write_text(json.dumps(table))
    with pytest.raises(ConfigError, match="does not match what would be signed"):
        signing.sign_file(request, [SigningKey.load(vault["targets-1"])])


def test_unauthorized_key_cannot_sign_a_request(keyring: Keyring, tmp_path: Path) -> None:
    vault = move_away(keyring, tmp_path)
    mine = owners(keyring)
    mine.stage_targets(now=NOW)
    request = tmp_path / "request.json"
    signing.export(mine, request)
    with pytest.raises(ConfigError, match="is not authorized to sign"):
        signing.sign_file(request, [SigningKey.load(vault["root-1"])])


def test_signed_request_is_rejected_if_staged_metadata_changed(keyring: Keyring, tmp_path: Path) -> None:
    vault = move_away(keyring, tmp_path)
    mine = owners(keyring)
    mine.stage_targets(now=NOW)
    request = tmp_path / "request.json"
    signing.export(mine, request)
    signing.sign_file(request, [SigningKey.load(vault["targets-1"]), SigningKey.load(vault["targets-2"])])
    owners(keyring).stage_targets(now=NOW, policy=replace(UNRESTRICTED_POLICY, minimum_owners=3))
    with pytest.raises(ConfigError, match="no longer matches the staged"):
        signing.import_signatures(owners(keyring), request)


def test_exported_root_can_be_signed_only_by_root_keys(keyring: Keyring, tmp_path: Path) -> None:
    vault, mine, request = move_away(keyring, tmp_path), owners(keyring), tmp_path / "request.json"
    mine.stage_root(now=NOW)
    assert [(each.role, each.needs) for each in signing.export(mine, request)] == [("root", 2)]
    assert signing.policy_in(request) == ""
    with pytest.raises(ConfigError, match="is not authorized to sign"):
        signing.sign_file(request, [SigningKey.load(vault["targets-1"])])
    signing.sign_file(request, [SigningKey.load(vault[name]) for name in ("root-1", "root-3")])
    assert signing.import_signatures(mine, request) == []
    assert owners(keyring).root.signed.version == 2


@pytest.mark.parametrize(
    ("text", "words"),
    [
        (None, "No such file"),
        ("{", "was not written by"),
        ("[]", "was not written by"),
        ('{"root": {}, "next": {}}', "was not written by"),
        ('{"root": {}, "next": [], "files": {}}', "was not written by"),
        ('{"root": {}, "next": {}, "files": {}}', "request.json: "),
        pytest.param(" " * (4 * MAX_BUNDLE_BYTES + 1), "is larger than", id="too large"),
    ],
)
def test_invalid_signing_request_file_is_rejected(tmp_path: Path, text: str | None, words: str) -> None:
    request = tmp_path / "request.json"
    if text is not None:
        request.write_text(text)
    with pytest.raises(ConfigError, match=words):
        signing.sign_file(request, [SigningKey.generate()])
