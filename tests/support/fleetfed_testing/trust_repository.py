"""The owners of a fleet and their coordinator, who sign trust metadata for real; tests turn them hostile."""

from __future__ import annotations

from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Any

from tuf.api.metadata import DelegatedRole, Delegations

from fleetfed.cloud_coordinator.authority.keys.trust_files import render_authorities, render_policy
from fleetfed.shared.trust import files, tuf
from fleetfed.shared.trust.certificates import Role
from fleetfed.shared.trust.keys import SigningKey
from fleetfed.shared.trust.policy import UNRESTRICTED_POLICY, Policy
from fleetfed.shared.trust.tuf import Ed25519Key, Metadata, MetaFile, Root, Snapshot, TargetFile, Targets, Timestamp
from fleetfed.shared.trust.tuf import Role as TufRole
from fleetfed.shared.trust.verifier import Authority
from fleetfed.shared.wire import codec
from fleetfed.shared.wire.trust import TrustBundle

DAY = 86_400_000
NOW = 1_800_000_000_000


def key(name: str) -> SigningKey:
    """A key that is the same in every run."""
    return SigningKey.from_seed(name.encode().ljust(32))


def keys(role: str, *, generation: int = 1, count: int = 3) -> list[SigningKey]:
    """Keys of a role."""
    return [key(f"{role}-{generation}-{number}") for number in range(count)]


def save_online_keys(identity: Path) -> None:
    """Give a coordinator's identity directory the default keys of timestamp and snapshot."""
    for name in ("timestamp", "snapshot"):
        key(name).save(identity / "trust" / f"{name}.key")


@dataclass
class Owners:
    """Everybody's keys and what they say now; change a field, then call `root_`, `targets_` or `bundle`."""

    now: int = NOW
    root_keys: list[SigningKey] = field(default_factory=lambda: keys("root"))
    targets_keys: list[SigningKey] = field(default_factory=lambda: keys("targets"))
    timestamp_key: SigningKey = field(default_factory=lambda: key("timestamp"))
    snapshot_key: SigningKey = field(default_factory=lambda: key("snapshot"))
    coordinators: list[bytes] = field(default_factory=lambda: [key("coordinator").public])
    authority: SigningKey = field(default_factory=lambda: key("authority"))
    threshold: int = 2
    policy: Policy = field(default_factory=lambda: replace(UNRESTRICTED_POLICY, version=1))
    revocations: Any = 0
    roots: list[bytes] = field(default_factory=list)
    versions: dict[str, int] = field(default_factory=lambda: {"targets": 1, "snapshot": 1, "timestamp": 1})
    days: dict[str, int] = field(default_factory=lambda: {"root": 365, "targets": 90, "snapshot": 7, "timestamp": 1})
    extra_meta: dict[str, int] = field(default_factory=dict)
    issued: Any = None
    _root_signers: list[SigningKey] = field(default_factory=list)

    def __post_init__(self) -> None:
        self.root_()

    def root_(self, *, version: int | None = None, signers: list[SigningKey] | None = None, keep: bool = True) -> bytes:
        """The next root, signed by the keys of the one before and its own."""
        roles = {
            "root": self.root_keys,
            "targets": self.targets_keys,
            "snapshot": [self.snapshot_key],
            "timestamp": [self.timestamp_key],
        }
        every = {each.id.hex(): each for group in roles.values() for each in group}
        root = Root(
            version=version or len(self.roots) + 1,
            expires=self._until("root"),
            keys={name: Ed25519Key.of(each.public, name[:4]) for name, each in every.items()},
            roles={
                name: TufRole([each.id.hex() for each in group], min(self.threshold, len(group)))
                for name, group in roles.items()
            },
            consistent_snapshot=False,
        )
        metadata = Metadata(root)
        for signer in signers if signers is not None else {*self._root_signers, *self.root_keys}:
            tuf.sign(metadata, signer)
        data = metadata.to_bytes()
        if keep:
            self.roots.append(data)
            self._root_signers = list(self.root_keys)
        return data

    def bundle(self, **changes: Any) -> bytes:
        """What the coordinator would publish now."""
        return codec.encode(self.parts(**changes))

    def parts(self, *, signers: dict[str, list[SigningKey]] | None = None, **changes: Any) -> TrustBundle:
        """The same, not encoded; ``signers`` stand in for the rightful ones."""
        by = signers or {}
        named = self.files()
        targets = self.targets(named, by.get("targets", self.targets_keys))
        snapshot = self.snapshot(targets, by.get("snapshot", [self.snapshot_key]))
        parts = {
            "roots": tuple(self.roots),
            "targets": targets,
            "snapshot": snapshot,
            "timestamp": self.timestamp(snapshot, by.get("timestamp", [self.timestamp_key])),
            "files": named,
        }
        return TrustBundle(**{**parts, **changes})

    def files(self) -> dict[str, bytes]:
        """What targets names."""
        listed = {"authority": Authority(self.authority.public, frozenset(Role))}
        return {
            files.POLICY_FILE: render_policy(self.policy).encode(),
            files.AUTHORITIES_FILE: render_authorities(listed).encode(),
        }

    def targets(self, named: dict[str, bytes], signers: list[SigningKey]) -> bytes:
        """The owners' word."""
        every = [Ed25519Key.of(public, "online") for public in self.coordinators]
        rounds = DelegatedRole(tuf.ROUNDS_ROLE, [each.keyid for each in every], 1, True, paths=["rounds/*"])
        targets = Targets(
            version=self.versions["targets"],
            expires=self._until("targets"),
            targets={path: TargetFile.from_data(path, data, ["sha256"]) for path, data in named.items()},
            delegations=Delegations({each.keyid: each for each in every}, {tuf.ROUNDS_ROLE: rounds}),
        )
        return _signed(Metadata(targets), signers)

    def snapshot(self, targets: bytes, signers: list[SigningKey]) -> bytes:
        """What belongs together."""
        meta = {tuf.TARGETS_METADATA_FILE: MetaFile.from_data(self.versions["targets"], targets, ["sha256"])}
        meta |= {name: MetaFile(version) for name, version in self.extra_meta.items()}
        snapshot = Snapshot(version=self.versions["snapshot"], expires=self._until("snapshot"), meta=meta)
        return _signed(Metadata(snapshot), signers)

    def timestamp(self, snapshot: bytes, signers: list[SigningKey]) -> bytes:
        """What is current."""
        timestamp = Timestamp(
            version=self.versions["timestamp"],
            expires=self._until("timestamp"),
            snapshot_meta=MetaFile.from_data(self.versions["snapshot"], snapshot, ["sha256"]),
            unrecognized_fields={
                tuf.ISSUED_AT_FIELD: self.now if self.issued is None else self.issued,
                tuf.REVOCATIONS_VERSION_FIELD: self.revocations,
            },
        )
        return _signed(Metadata(timestamp), signers)

    def next(self, *names: str) -> None:
        """Count the versions of these up, and of what names them."""
        for name in {*names, "snapshot", "timestamp"}:
            self.versions[name] += 1

    def _until(self, name: str) -> Any:
        return tuf.to_datetime(self.now + self.days[name] * DAY)


def _signed(metadata: Metadata[Any], signers: list[SigningKey]) -> bytes:
    tuf.sign(metadata, *signers)
    return metadata.to_bytes()
