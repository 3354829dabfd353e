"""The owners' trust directory: active metadata, staged metadata and the available keys.

::

    keys/trust/
      offline/root-1.key … targets-1.key …      one per person: hand each to its holder, and leave none here
      online/timestamp.key  snapshot.key        for the coordinator's identity directory
      roots/1.json 2.json …                     every root, in order
      targets.json  policy.toml  authorities.toml      current
      staged/…                                  the next metadata, with its signatures so far

Changes are staged, signed with the available keys, and activated once both thresholds are met.
`fleetfed.cloud_coordinator.authority.keys.signing` exports staged metadata for signing on other machines.
"""

from __future__ import annotations

import logging
import shutil
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Final, Self

from fleetfed.cloud_coordinator.authority.keys import authoring
from fleetfed.cloud_coordinator.authority.keys.authoring import Signers
from fleetfed.cloud_coordinator.authority.keys.trust_files import render_authorities, render_policy
from fleetfed.shared.clock import DAY_MS, Milliseconds
from fleetfed.shared.errors import ConfigError, RemoteProtocolError, StorageError
from fleetfed.shared.system.files import write_atomic
from fleetfed.shared.trust import files, tuf
from fleetfed.shared.trust.expiry import METADATA_LIFETIME_DAYS
from fleetfed.shared.trust.keys import SigningKey
from fleetfed.shared.trust.policy import Policy
from fleetfed.shared.trust.tuf import Ed25519Key, Metadata, Root, Snapshot, Targets, Timestamp
from fleetfed.shared.trust.verifier import Authority
from fleetfed.shared.wire import codec
from fleetfed.shared.wire.trust import TrustBundle

_log = logging.getLogger(__name__)

TUF_ROLES: Final = (Root.type, Targets.type, Snapshot.type, Timestamp.type)
OFFLINE_ROLES: Final = (Root.type, Targets.type)
_TARGET_FILES: Final = (files.POLICY_FILE, files.AUTHORITIES_FILE)


@dataclass(frozen=True, slots=True, kw_only=True)
class OnlineServices:
    """The online services that the metadata lists: names and public keys."""

    coordinators: Mapping[str, bytes]
    authorities: Mapping[str, Authority]


@dataclass(frozen=True, slots=True)
class MissingSignatures:
    """Signatures that staged metadata still needs.

    Attributes:
        role: role of the staged metadata.
        needs: number of missing signatures.
        by: names of the keys that can sign.
    """

    role: str
    needs: int
    by: tuple[str, ...]


class Owners:
    """The directory of the owners' metadata and keys. `create` makes one, and the constructor opens one.

    Raises:
        ConfigError: the directory does not exist.
        StorageError: the metadata is corrupt.
    """

    def __init__(self, directory: Path) -> None:
        self.directory = directory
        self._open()

    def _open(self) -> None:
        directory = self.directory
        numbers = sorted(int(path.stem) for path in (directory / "roots").glob("*.json") if path.stem.isdigit())
        if not numbers:
            raise ConfigError(f"{directory} has no trust metadata. Restore it from a backup of the key directory")
        if numbers != list(range(1, len(numbers) + 1)):
            raise StorageError(
                f"{directory}/roots: a version is missing (found versions {numbers}); restore the directory from a "
                "backup"
            )
        self.roots = tuple((directory / "roots" / f"{number}.json").read_bytes() for number in numbers)
        self.root = _parse_metadata(Root, self.roots[-1], directory)
        self.targets = _parse_metadata(Targets, self._read("targets.json"), directory)

    @classmethod
    def create(
        cls,
        directory: Path,
        online: OnlineServices,
        *,
        now: Milliseconds,
        policy: Policy,
        root: tuple[int, int] = (2, 3),
        targets: tuple[int, int] = (2, 3),
        passphrase: str = "",
    ) -> Self:
        """Generate keys and the first metadata.

        Args:
            directory: a directory that has no trust metadata yet.
            online: the online services to list.
            now: unix milliseconds.
            policy: the first policy.
            root, targets: required signatures and number of keys.
            passphrase: encrypts the offline keys, unless it is empty.

        Raises:
            ConfigError: the directory already has metadata, or a threshold cannot be met.
        """
        if (directory / "roots").exists():
            raise ConfigError(f"{directory} already has trust metadata, which is never overwritten")
        for role, (threshold, count) in zip(OFFLINE_ROLES, (root, targets), strict=True):
            if not 1 <= threshold <= count:
                raise ConfigError(
                    f"{role}: the threshold ({threshold}) must be between 1 and the number of keys ({count})"
                )
        names = {role: [role] for role in TUF_ROLES}
        for role, (_, count) in zip(OFFLINE_ROLES, (root, targets), strict=True):
            names[role] = [f"{role}-{number}" for number in range(1, count + 1)]
        thresholds = {Root.type: root[0], Targets.type: targets[0]}
        private = {}
        signers = {}
        for role in TUF_ROLES:
            private[role] = {name: _new_key(directory, name, passphrase) for name in names[role]}
            public = [Ed25519Key.of(key.public, name) for name, key in private[role].items()]
            signers[role] = Signers(keys=public, threshold=thresholds.get(role, 1))
        root_metadata = authoring.root(1, now + METADATA_LIFETIME_DAYS * DAY_MS, signers)
        tuf.sign(root_metadata, *private[Root.type].values())
        target_files = _render_target_files(policy, online.authorities)
        targets_metadata = authoring.targets(
            1, now + METADATA_LIFETIME_DAYS * DAY_MS, target_files, rounds=_public_keys(online.coordinators)
        )
        tuf.sign(targets_metadata, *private[Targets.type].values())
        for path, data in target_files.items():
            write_atomic(directory / path, data)
        write_atomic(directory / "targets.json", targets_metadata.to_bytes())
        # This file comes last because opening the directory reads it first.
        write_atomic(directory / "roots" / "1.json", root_metadata.to_bytes())
        return cls(directory)

    # --- Active metadata ----------------------------------------------------------------------------------------------

    @property
    def policy(self) -> Policy:
        """Return the current policy."""
        return files.parse_policy(self._read(files.POLICY_FILE).decode(), where=str(self.directory / files.POLICY_FILE))

    @property
    def next_policy(self) -> Policy:
        """Return the staged policy, or the current one if none is staged."""
        return files.parse_policy(self._read_staged_or_active(files.POLICY_FILE).decode())

    @property
    def authorities(self) -> tuple[Authority, ...]:
        """Return the certificate authorities that the current targets trust."""
        text = self._read(files.AUTHORITIES_FILE).decode()
        return files.parse_signed(files.build_authorities, text, where=str(self.directory / files.AUTHORITIES_FILE))[0]

    @property
    def online_keys(self) -> list[Path]:
        """Return the key files for the coordinator."""
        return sorted((self.directory / "online").glob("*.key"))

    @property
    def offline_keys(self) -> list[Path]:
        """Return key files that have not been moved away."""
        return sorted((self.directory / "offline").glob("*.key"))

    def bundle(self) -> bytes:
        """Return the owners' part of a bundle; the coordinator signs the rest."""
        target_files = {path: self._read(path) for path in self.targets.signed.targets}
        return codec.encode(TrustBundle(roots=self.roots, targets=self._read("targets.json"), files=target_files))

    # --- Staged metadata ----------------------------------------------------------------------------------------------

    def stage_targets(
        self,
        *,
        now: Milliseconds,
        policy: Policy | None = None,
        online: OnlineServices | None = None,
        days: int = METADATA_LIFETIME_DAYS,
    ) -> None:
        """Stage the next targets. Omitted values come from the staged targets, or else from the current ones.

        Args:
            now: unix milliseconds.
            policy: the next policy; it gets the next version number.
            online: the online services to list.
            days: validity.
        """
        previous = self.staged(Targets) or self.targets
        target_files = {path: self._read_staged_or_active(path) for path in _TARGET_FILES}
        if policy is not None:
            policy = replace(policy, version=self.policy.version + 1)
            target_files[files.POLICY_FILE] = render_policy(policy).encode()
        if online is not None:
            target_files[files.AUTHORITIES_FILE] = render_authorities(dict(online.authorities)).encode()
            rounds = _public_keys(online.coordinators)
        else:
            rounds = list(tuf.keys_of(previous.signed, tuf.ROUNDS_ROLE).values())
        version = self.targets.signed.version + 1
        targets = authoring.targets(version, now + days * DAY_MS, target_files, rounds=rounds)
        for path, data in target_files.items():
            write_atomic(self.directory / "staged" / path, data)
        write_atomic(self.directory / "staged" / "targets.json", targets.to_bytes())

    def lists_services(self, online: OnlineServices) -> bool:
        """Return whether the staged targets, or else the current ones, list exactly these services."""
        targets = self.staged(Targets) or self.targets
        ids = {key.keyid for key in _public_keys(online.coordinators)}
        listed = {key.keyid for key in tuf.keys_of(targets.signed, tuf.ROUNDS_ROLE).values()}
        same_authorities = (
            self._read_staged_or_active(files.AUTHORITIES_FILE) == render_authorities(dict(online.authorities)).encode()
        )
        return ids == listed and same_authorities

    def changes_services(self) -> bool:
        """Return whether staged targets list other online services than the current ones."""
        staged = self.staged(Targets)
        if staged is None:
            return False
        if staged.signed.delegations != self.targets.signed.delegations:
            return True
        return self._read_staged_or_active(files.AUTHORITIES_FILE) != self._read(files.AUTHORITIES_FILE)

    def stage_root(
        self,
        *,
        now: Milliseconds,
        rotate: str = "",
        remove: Sequence[str] = (),
        days: int = METADATA_LIFETIME_DAYS,
        successor: SigningKey | None = None,
        passphrase: str = "",
    ) -> list[str]:
        """Stage the next root; return the names of new keys.

        Args:
            now: unix milliseconds.
            rotate: role whose keys are replaced; empty to only renew the root.
            remove: names of the keys to replace; empty for all keys of the role.
            days: validity.
            successor: an existing key that replaces the one offline key in ``remove``; None to generate keys.
            passphrase: encrypts generated offline keys, unless it is empty.

        Raises:
            ConfigError: the role or a key does not exist, a key is not active yet, or ``successor`` does not fit.
        """
        previous = (self.staged(Root) or self.root).signed
        if successor is not None and (rotate not in OFFLINE_ROLES or len(remove) != 1):
            raise ConfigError("--new-key replaces exactly one root or targets key; name that key with --old-key")
        if successor is not None and successor.id.hex() in previous.keys:
            raise ConfigError(f"the root already lists the key {successor.id.hex()}; use a new key")
        roles = {}
        new_names = []
        for role in TUF_ROLES:
            role_keys = list(tuf.keys_of(previous, role).values())
            if role == rotate:
                removed = [key for key in role_keys if not remove or key.name in remove]
                if unknown := sorted(set(remove) - {key.name for key in role_keys}):
                    raise ConfigError(
                        f"the {role} role has no key {unknown[0]!r}; "
                        f"its keys are {', '.join(key.name for key in role_keys)}"
                    )
                if waiting := [key.name for key in removed if key.keyid not in self.root.signed.keys]:
                    # Replacing a staged key would overwrite its file, because the new key would get the same name.
                    raise ConfigError(
                        f"the new key {waiting[0]} is still waiting for signatures. Run `fleetfed keys sign`, or "
                        "`fleetfed keys sign --discard` to start again."
                    )
                replacements = [
                    self._replacement_key(key, previous.version + 1, successor, passphrase) for key in removed
                ]
                new_names += [key.name for key in replacements]
                role_keys = [key for key in role_keys if key not in removed] + replacements
            roles[role] = Signers(keys=role_keys, threshold=previous.roles[role].threshold)
        if rotate and rotate not in TUF_ROLES:
            raise ConfigError(f"the role {rotate!r} is not one of: {', '.join(TUF_ROLES)}")
        version = self.root.signed.version + 1
        write_atomic(
            self.directory / "staged" / "root.json", authoring.root(version, now + days * DAY_MS, roles).to_bytes()
        )
        return new_names

    def stage_renewal(self, role: str, *, now: Milliseconds, days: int | None = None) -> Milliseconds:
        """Stage the root or the targets with a new expiry; return that expiry in unix milliseconds.

        Metadata that is already staged stays as it is until it expires. Any change would void its signatures,
        including those that key holders have not returned yet.
        """
        staged = self.staged(Root) if role == Root.type else self.staged(Targets)
        if staged is not None and (expires := tuf.to_unix_ms(staged.signed.expires)) > now:
            if days:
                _log.warning("--valid-for does not apply to staged metadata. Run `fleetfed keys sign --discard` first")
            return expires
        stage = self.stage_root if role == Root.type else self.stage_targets
        stage(now=now, days=days or METADATA_LIFETIME_DAYS)
        return now + (days or METADATA_LIFETIME_DAYS) * DAY_MS

    def staged(self, cls: type[tuf.S]) -> Metadata[tuf.S] | None:
        """Return the staged metadata; None if there is none."""
        path = self.directory / "staged" / f"{cls.type}.json"
        return _parse_metadata(cls, path.read_bytes(), self.directory) if path.exists() else None

    def discard(self) -> None:
        """Delete the staged metadata."""
        shutil.rmtree(self.directory / "staged", ignore_errors=True)

    def sign(self, keys: Sequence[SigningKey] = ()) -> list[MissingSignatures]:
        """Sign staged metadata with ``keys`` and those in the directory, and activate it once complete.

        Returns:
            the signatures that are still missing.

        Raises:
            ConfigError: a key cannot be unlocked, and the other keys do not meet the threshold. The signatures made so
                far are kept.
        """
        unlock_errors: list[ConfigError] = []
        available_keys = {key.id: key for key in (*_keys_in(self.directory).values(), *keys)}
        root = self.staged(Root)
        targets = self.staged(Targets)
        if root is not None:
            unlock_errors += _sign_with_role_keys(
                root, (self.root.signed, root.signed), Root.type, list(available_keys.values())
            )
            write_atomic(self.directory / "staged" / "root.json", root.to_bytes())
        if targets is not None:
            verifying_root = root.signed if root is not None else self.root.signed
            unlock_errors += _sign_with_role_keys(
                targets, (verifying_root,), Targets.type, list(available_keys.values())
            )
            write_atomic(self.directory / "staged" / "targets.json", targets.to_bytes())
        missing = self.missing()
        if missing and unlock_errors:
            raise ConfigError(f"{unlock_errors[0]}. The change stays staged. Continue with `fleetfed keys sign`.")
        for error in unlock_errors:
            _log.warning("%s. The other keys were enough", error)
        if not missing:
            self._activate()
        return missing

    def try_signing_targets(self) -> tuple[list[SigningKey], list[MissingSignatures]]:
        """Find out whether the keys in the directory could activate new targets, and write nothing.

        Returns:
            the keys, so that `sign` need not ask for their passphrases again, and the signatures that would be missing.

        Raises:
            ConfigError: a key cannot be unlocked, and the other keys do not meet the threshold.
        """
        keys = list(_keys_in(self.directory).values())
        unlock_errors: list[ConfigError] = []
        root = self.staged(Root)
        if root is not None:
            unlock_errors += _sign_with_role_keys(root, (self.root.signed, root.signed), Root.type, keys)
        unsigned = Metadata(self.targets.signed)
        unlock_errors += _sign_with_role_keys(unsigned, ((root or self.root).signed,), Targets.type, keys)
        missing = self._missing(root, unsigned)
        if missing and unlock_errors:
            raise unlock_errors[0]
        return keys, missing

    def missing(self) -> list[MissingSignatures]:
        """Return the signatures that staged metadata still needs."""
        return self._missing(self.staged(Root), self.staged(Targets))

    def _missing(self, root: Metadata[Root] | None, targets: Metadata[Targets] | None) -> list[MissingSignatures]:
        shortfalls: list[MissingSignatures | None] = []
        if root is not None:
            shortfalls += [
                _missing_signatures(root, verifying_root, Root.type)
                for verifying_root in (self.root.signed, root.signed)
            ]
        if targets is not None:
            shortfalls.append(
                _missing_signatures(targets, root.signed if root is not None else self.root.signed, Targets.type)
            )
        elif root is not None:
            # A root that removes targets keys voids the current targets, unless other keys signed them too.
            shortfalls.append(_missing_signatures(self.targets, root.signed, Targets.type))
        return list(dict.fromkeys(shortfall for shortfall in shortfalls if shortfall is not None))

    def _activate(self) -> None:
        root = self.staged(Root)
        targets = self.staged(Targets)
        # Targets are replaced before the root: if the directory is opened in between, the targets are valid under both
        # roots, or must be signed again. Listed files are written before the metadata that lists them.
        if targets is not None:
            for path in _TARGET_FILES:
                write_atomic(self.directory / path, (self.directory / "staged" / path).read_bytes())
            write_atomic(self.directory / "targets.json", targets.to_bytes())
        if root is not None:
            write_atomic(self.directory / "roots" / f"{root.signed.version}.json", root.to_bytes())
        self.discard()
        self._open()

    # --- Helpers ------------------------------------------------------------------------------------------------------

    def _replacement_key(
        self, key: Ed25519Key, version: int, successor: SigningKey | None, passphrase: str
    ) -> Ed25519Key:
        name = f"{key.name.split('.')[0]}.{version}"
        # The old file stays until it is moved away, because the old key has to sign once more.
        return Ed25519Key.of((successor or _new_key(self.directory, name, passphrase)).public, name)

    def _read_staged_or_active(self, path: str) -> bytes:
        staged = self.directory / "staged" / path
        return staged.read_bytes() if staged.exists() else self._read(path)

    def _read(self, path: str) -> bytes:
        try:
            return (self.directory / path).read_bytes()
        except OSError as error:
            raise StorageError(f"{self.directory / path}: {error.strerror}; restore it from a backup") from error


def _parse_metadata(cls: type[tuf.S], data: bytes, directory: Path) -> Metadata[tuf.S]:
    try:
        return tuf.parse(cls, data)
    except RemoteProtocolError as error:
        raise StorageError(f"{directory}: {error}; restore it from a backup") from error


def _public_keys(keys_by_name: Mapping[str, bytes]) -> list[Ed25519Key]:
    return [Ed25519Key.of(public, name) for name, public in keys_by_name.items()]


def _render_target_files(policy: Policy, authorities: Mapping[str, Authority]) -> dict[str, bytes]:
    return {
        files.POLICY_FILE: render_policy(policy).encode(),
        files.AUTHORITIES_FILE: render_authorities(dict(authorities)).encode(),
    }


def _keys_in(directory: Path) -> dict[str, SigningKey]:
    return {path.stem: SigningKey.load(path) for path in sorted((directory / "offline").glob("*.key"))}


def _new_key(directory: Path, name: str, passphrase: str) -> SigningKey:
    offline = name.startswith(OFFLINE_ROLES)
    key = SigningKey.generate()
    if offline and passphrase:
        key = key.encrypted(passphrase)
    key.save(directory / ("offline" if offline else "online") / f"{name}.key")
    return key


def _sign_with_role_keys(
    metadata: Metadata[tuf.S], roots: Sequence[Root], role: str, keys: Sequence[SigningKey]
) -> list[ConfigError]:
    """Sign with each key of the role; return the errors of the keys that cannot be unlocked."""
    errors = []
    role_key_ids = {key for root in roots for key in tuf.keys_of(root, role)}
    for key in (key for key in keys if key.id in role_key_ids):
        try:
            tuf.sign(metadata, key)
        except ConfigError as error:
            errors.append(error)
    return errors


def _missing_signatures(metadata: Metadata[tuf.S], root: Root, role: str) -> MissingSignatures | None:
    result = root.get_verification_result(role, metadata.signed_bytes, metadata.signatures)
    if result:
        return None
    names = tuple(str(key.unrecognized_fields.get(tuf.KEY_NAME_FIELD, name)) for name, key in result.unsigned.items())
    return MissingSignatures(role, result.missing, names)
