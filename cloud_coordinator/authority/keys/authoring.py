"""Create unsigned trust metadata; `fleetfed.shared.trust.tuf.sign` signs it."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Final

from tuf.api.metadata import DelegatedRole, Delegations

from fleetfed.shared.clock import Milliseconds
from fleetfed.shared.trust import tuf
from fleetfed.shared.trust.tuf import (
    Ed25519Key,
    Metadata,
    MetaFile,
    Role,
    Root,
    Snapshot,
    TargetFile,
    Targets,
    Timestamp,
)

HASH_ALGORITHMS: Final = ["sha256"]


@dataclass(frozen=True, slots=True, kw_only=True)
class Signers:
    """The keys of a role, and the number of signatures that it needs."""

    keys: Sequence[Ed25519Key]
    threshold: int = 1


def root(version: int, expires: Milliseconds, roles: Mapping[str, Signers]) -> Metadata[Root]:
    """Create the root metadata, which lists each role's keys.

    Args:
        version: version number of the root.
        expires: unix milliseconds.
        roles: keys of the roles root, targets, snapshot and timestamp.
    """
    return Metadata(
        Root(
            version=version,
            expires=tuf.to_datetime(expires),
            keys={key.keyid: key for signers in roles.values() for key in signers.keys},
            roles={
                name: Role([key.keyid for key in signers.keys], signers.threshold) for name, signers in roles.items()
            },
            consistent_snapshot=False,
        )
    )


def targets(
    version: int, expires: Milliseconds, files: Mapping[str, bytes], *, rounds: Sequence[Ed25519Key]
) -> Metadata[Targets]:
    """Create the owners' targets metadata.

    Args:
        version: version number of the targets.
        expires: unix milliseconds.
        files: content of the listed files, by name.
        rounds: keys of the coordinators.
    """
    # TUF requires paths for every delegation, although no member fetches a file of `rounds`.
    role = DelegatedRole(tuf.ROUNDS_ROLE, [key.keyid for key in rounds], 1, True, paths=["rounds/*"])
    return Metadata(
        Targets(
            version=version,
            expires=tuf.to_datetime(expires),
            targets={path: TargetFile.from_data(path, data, HASH_ALGORITHMS) for path, data in files.items()},
            delegations=Delegations({key.keyid: key for key in rounds}, {tuf.ROUNDS_ROLE: role}),
        )
    )


def snapshot(version: int, expires: Milliseconds, parts: Mapping[str, bytes]) -> Metadata[Snapshot]:
    """Create the snapshot metadata, which lists the versions of all `Targets`, by file name."""
    return Metadata(
        Snapshot(
            version=version,
            expires=tuf.to_datetime(expires),
            meta={
                name: MetaFile.from_data(tuf.parse(Targets, data).signed.version, data, HASH_ALGORITHMS)
                for name, data in parts.items()
            },
        )
    )


def timestamp(
    version: int, expires: Milliseconds, current: bytes, *, issued: Milliseconds, revocations: int
) -> Metadata[Timestamp]:
    """Create the timestamp metadata for the current snapshot.

    Args:
        version: version number of the timestamp.
        expires: unix milliseconds.
        current: bytes of the current snapshot.
        issued: unix milliseconds.
        revocations: version of the current revocation list; 0 for none.
    """
    return Metadata(
        Timestamp(
            version=version,
            expires=tuf.to_datetime(expires),
            snapshot_meta=MetaFile.from_data(tuf.parse(Snapshot, current).signed.version, current, HASH_ALGORITHMS),
            unrecognized_fields={tuf.ISSUED_AT_FIELD: issued, tuf.REVOCATIONS_VERSION_FIELD: revocations},
        )
    )
