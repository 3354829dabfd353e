"""The parties around a key directory: its owners, its coordinator and its members."""

from __future__ import annotations

from pathlib import Path

from fleetfed.cloud_coordinator.authority.keys.keyring import Keyring, NewMember
from fleetfed.cloud_coordinator.authority.keys.online import OnlineTrust
from fleetfed.cloud_coordinator.authority.keys.owners import Owners
from fleetfed.cloud_coordinator.authority.keys.pki import MemberRole
from fleetfed.cloud_coordinator.authority.keys.provision import owners_of
from fleetfed.shared.trust.identity import Identity
from fleetfed.shared.trust.store import TrustStore

NOW = 1_800_000_000_000


def owners(keyring: Keyring) -> Owners:
    """Open the owners' part of the trust metadata."""
    return owners_of(keyring)


def online(keyring: Keyring, tmp_path: Path) -> OnlineTrust:
    """Return the part that the coordinator signs, with its state below ``tmp_path``."""
    directory = keyring.identity_directory("coordinator")
    identity = Identity.load(directory)
    return OnlineTrust(TrustStore(tmp_path / "state" / "trust.bin", identity, identity.verifier()), identity, directory)


def keeper(keyring: Keyring, tmp_path: Path, member: str = "d-01") -> TrustStore:
    """Return the trust metadata as a member keeps it."""
    identity = Identity.load(keyring.identity_directory(member))
    return TrustStore(tmp_path / f"{member}.bin", identity, identity.verifier())


def move_away(keyring: Keyring, tmp_path: Path) -> dict[str, Path]:
    """Move the offline keys out of the directory, as owners do."""
    vault = tmp_path / "vault"
    vault.mkdir()
    return {path.stem: path.rename(vault / path.name) for path in owners(keyring).offline_keys}


def device(name: str, site: str = "north") -> NewMember:
    """Return a device to issue."""
    return NewMember(id=name, role=MemberRole.DEVICE, site=site)
