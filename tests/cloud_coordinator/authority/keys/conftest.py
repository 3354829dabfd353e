"""A key directory with trust metadata, a coordinator and one device."""

from __future__ import annotations

import shutil
from dataclasses import replace
from pathlib import Path

import pytest
from fleetfed_testing.key_directory import NOW

from fleetfed.cloud_coordinator.authority.keys.keyring import Keyring, NewMember
from fleetfed.cloud_coordinator.authority.keys.pki import MemberRole
from fleetfed.cloud_coordinator.authority.keys.provision import make_trust
from fleetfed.shared.trust.policy import UNRESTRICTED_POLICY
from fleetfed.shared.wire.messages import Mode


@pytest.fixture(scope="session")
def made(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """A key directory; creating one takes a while, so each test gets a copy."""
    directory = tmp_path_factory.mktemp("fleet") / "keys"
    keyring = Keyring.create(directory, "demo", now=NOW)
    keyring.issue(
        [
            NewMember(id="coordinator", role=MemberRole.COORDINATOR),
            NewMember(id="d-01", role=MemberRole.DEVICE, site="north"),
        ],
        now=NOW,
    )
    make_trust(keyring, now=NOW, policy=replace(UNRESTRICTED_POLICY, version=1, modes=(Mode.SECURE,)))
    return directory


@pytest.fixture
def keyring(made: Path, tmp_path: Path) -> Keyring:
    shutil.copytree(made, tmp_path / "keys")
    return Keyring.load(tmp_path / "keys")
