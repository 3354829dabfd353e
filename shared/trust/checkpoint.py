"""What a member must remember of its trust metadata, so that it never goes back to an older version."""

from __future__ import annotations

from collections.abc import Collection
from dataclasses import dataclass
from typing import Annotated

from fleetfed.shared.schema import Length
from fleetfed.shared.wire.fields import Bytes32
from fleetfed.shared.wire.trust import MAX_BUNDLE_BYTES, MAX_ROOT_METADATA_BYTES, MAX_ROOT_METADATA_VERSIONS


@dataclass(frozen=True, slots=True, kw_only=True)
class TargetsFloor:
    """The lowest version of the targets metadata, and so of the policy, that a member accepts.

    Attributes:
        version: The version of the last accepted targets; 0 before the first.
        keys: The IDs of all targets keys at that time, in hex.
        signers: The IDs of the keys that signed that version.
        threshold: The number of signatures that the version needed.
    """

    version: int = 0
    keys: tuple[str, ...] = ()
    signers: tuple[str, ...] = ()
    threshold: int = 1

    def holds_under(self, targets_keys: Collection[str]) -> bool:
        """Return whether the floor still applies when the root lists these key IDs for the targets.

        A thief needs a threshold of keys to inflate the version, so the floor is reset only if at least that many
        signers were replaced. In addition, fewer than a threshold of the old keys may remain. Otherwise older targets
        with other signers could still be valid.
        """
        replaced = set(self.signers).difference(targets_keys)
        remaining = set(self.keys).intersection(targets_keys)
        return len(replaced) < self.threshold or len(remaining) >= self.threshold


@dataclass(frozen=True, slots=True, kw_only=True)
class TrustCheckpoint:
    """The verified trust metadata from one source: a state file or an identity directory.

    Attributes:
        root: The latest root.
        known_roots: The digests of the signed content of all known roots. The last digest belongs to ``root``.
        floor: The lowest acceptable targets.
        bundle: The last accepted bundle; empty for none. A later root may have replaced its keys.
    """

    root: Annotated[bytes, Length(1, MAX_ROOT_METADATA_BYTES)]
    known_roots: Annotated[tuple[Bytes32, ...], Length(1, MAX_ROOT_METADATA_VERSIONS)]
    floor: TargetsFloor
    bundle: Annotated[bytes, Length(0, MAX_BUNDLE_BYTES)] = b""

    def is_same_fleet(self, other: TrustCheckpoint) -> bool:
        """Return whether the root of one checkpoint is the other's root, or a predecessor of it."""
        return self.known_roots[-1] in other.known_roots or other.known_roots[-1] in self.known_roots
