"""The subset of TUF's metadata format that FleetFed uses: Ed25519 through libsodium, and one name per key.

TUF lets key ids be any text. Here a key's id *is* the id of its bytes, so one key under two names can never count twice
toward a threshold.
"""

from __future__ import annotations

from datetime import UTC, datetime
from typing import Any, Final, TypeVar, cast

from securesystemslib.exceptions import UnverifiedSignatureError
from securesystemslib.signer import KEY_FOR_TYPE_AND_SCHEME, Key, Signature
from tuf.api.exceptions import RepositoryError
from tuf.api.metadata import (
    BaseFile,
    DelegatedRole,
    Delegations,
    Metadata,
    MetaFile,
    Role,
    Root,
    Snapshot,
    TargetFile,
    Targets,
    Timestamp,
)
from tuf.api.serialization import DeserializationError, SerializationError

from fleetfed.shared.clock import Milliseconds
from fleetfed.shared.errors import RejectReason, RemoteProtocolError
from fleetfed.shared.trust.keys import SigningKey, is_valid_signature
from fleetfed.shared.wire.envelope import SIGNATURE_BYTES, KeyId, key_id

__all__ = [
    "DelegatedRole",
    "Delegations",
    "MetaFile",
    "Metadata",
    "Role",
    "Root",
    "Snapshot",
    "TargetFile",
    "Targets",
    "Timestamp",
]

S = TypeVar("S", Root, Timestamp, Snapshot, Targets)

ED25519: Final = "ed25519"
KEY_NAME_FIELD: Final = "x-fleetfed-name"
"""The field of a key that holds its human-readable name."""
ISSUED_AT_FIELD: Final = "x-fleetfed-issued"
"""A timestamp's field with the time at which it was signed, in unix milliseconds."""
REVOCATIONS_VERSION_FIELD: Final = "x-fleetfed-revocations"
"""A timestamp's field with the version of the coordinator's revocation list; 0 for none."""
TARGETS_METADATA_FILE: Final = "targets.json"
ROUNDS_ROLE: Final = "rounds"
"""The delegated role that lists the coordinators' keys."""

_MAX_VERSION: Final = 2**63 - 1


def metadata_error(detail: str) -> RemoteProtocolError:
    """Return the error for metadata that breaks a rule."""
    return RemoteProtocolError(RejectReason.BAD_METADATA, detail)


class Ed25519Key(Key):
    """A public key that verifies signatures with libsodium.

    securesystemslib's own class would fall back to Ed25519 in pure Python on a device, which takes seconds.
    """

    @classmethod
    def of(cls, public: bytes, name: str) -> Ed25519Key:
        """Return the key of these 32 bytes."""
        return cls(key_id(public).hex(), ED25519, ED25519, {"public": public.hex()}, {KEY_NAME_FIELD: name})

    @classmethod
    def from_dict(cls, keyid: str, key_dict: dict[str, Any]) -> Ed25519Key:
        """Create a key from TUF's representation.

        Raises:
            ValueError: the id does not match the key's bytes.
        """
        keytype, scheme, keyval = (key_dict.pop(name) for name in ("keytype", "scheme", "keyval"))
        # TUF keeps the fields that it does not know, so that the signed bytes stay the same.
        key = cls(keyid, keytype, scheme, keyval, key_dict)
        if len(key.public) != 32 or keyid != key_id(key.public).hex():
            raise ValueError(f"key ID {keyid} does not match its key")
        return key

    def to_dict(self) -> dict[str, Any]:
        """Return TUF's representation of the key."""
        return {"keytype": self.keytype, "scheme": self.scheme, "keyval": self.keyval, **self.unrecognized_fields}

    @property
    def public(self) -> bytes:
        """The key's 32 bytes."""
        return bytes.fromhex(self.keyval["public"])

    @property
    def id(self) -> KeyId:
        """The key's id, as certificates have it."""
        return key_id(self.public)

    @property
    def name(self) -> str:
        """The key's human-readable name."""
        return str(self.unrecognized_fields.get(KEY_NAME_FIELD, self.keyid[:8]))

    def verify_signature(self, signature: Signature, data: bytes) -> None:
        """Verify a signature, as TUF's interface requires."""
        try:
            raw = bytes.fromhex(signature.signature)
        except (ValueError, TypeError):
            raw = b""
        if len(raw) != SIGNATURE_BYTES or not is_valid_signature(self.public, data, raw):
            raise UnverifiedSignatureError(f"the metadata is not signed by key {self.keyid}")


KEY_FOR_TYPE_AND_SCHEME[ED25519, ED25519] = Ed25519Key


def parse(cls: type[S], data: bytes) -> Metadata[S]:
    """Read metadata of one type; no signature is checked.

    Raises:
        RemoteProtocolError: `BAD_METADATA`.
    """
    try:
        metadata = cast("Metadata[S]", Metadata.from_bytes(data))
    except DeserializationError as error:
        raise metadata_error(f"the {cls.type} metadata is invalid: {error.__cause__ or error}") from error
    signed = metadata.signed
    if type(signed) is not cls:
        raise metadata_error(f"found {signed.type} metadata, expected {cls.type}")
    metas: list[MetaFile] = []
    keys: dict[str, Key] = {}
    if isinstance(signed, Timestamp):
        metas = [signed.snapshot_meta]
    elif isinstance(signed, Snapshot):
        metas = list(signed.meta.values())
    elif isinstance(signed, Root):
        keys = signed.keys
    elif isinstance(signed, Targets) and signed.delegations is not None:
        keys = signed.delegations.keys
    # JSON allows floats and huge numbers as versions, and TUF allows any key type, so restrict both.
    for version in (signed.version, *(meta.version for meta in metas)):
        if type(version) is not int or not 1 <= version <= _MAX_VERSION:
            raise metadata_error(f"the {cls.type} metadata has an invalid version ({version!r:.40})")
    for key in keys.values():
        if type(key) is not Ed25519Key:
            raise metadata_error(f"{cls.type} metadata: key {key.keyid!r:.40} is not an Ed25519 key")
    return metadata


def verify(metadata: Metadata[S], delegator: Root | Targets, role: str) -> None:
    """Check that enough keys of ``role`` signed.

    Raises:
        RemoteProtocolError: `BAD_METADATA`.
    """
    try:
        delegator.verify_delegate(role, metadata.signed_bytes, metadata.signatures)
    except (RepositoryError, SerializationError, ValueError, TypeError, AttributeError) as error:
        raise metadata_error(f"{role} metadata (version {metadata.signed.version}): {error}") from error


def check_file(file: BaseFile, data: bytes, description: str) -> None:
    """Check that ``data`` has the length and the hashes that ``file`` promises; ``file`` must specify both.

    Raises:
        RemoteProtocolError: `BAD_METADATA`.
    """
    assert isinstance(file, MetaFile | TargetFile)
    try:
        if file.length is None or not file.hashes or "sha256" not in file.hashes:
            raise metadata_error(f"the reference to {description} is missing its length or SHA-256 hash")
        file.verify_length_and_hashes(data)
    except (RepositoryError, ValueError, TypeError) as error:
        raise metadata_error(f"{description}: {error}") from error


def to_unix_ms(moment: datetime) -> Milliseconds:
    """Convert a time to unix milliseconds."""
    return int(moment.timestamp()) * 1000


def to_datetime(time_ms: int) -> datetime:
    """Convert unix milliseconds to a time, truncated to seconds as in TUF."""
    return datetime.fromtimestamp(time_ms // 1000, UTC)


def sign(metadata: Metadata[S], *keys: SigningKey) -> None:
    """Add the signatures of ``keys``."""
    payload = metadata.signed_bytes
    for key in keys:
        name = key.id.hex()
        metadata.signatures[name] = Signature(name, key.sign(payload).hex())


def keys_of(owner: Root | Targets, role: str) -> dict[KeyId, Ed25519Key]:
    """Return the keys of a role, by id; none where there is no such role."""
    try:
        ids = owner.get_delegated_role(role).keyids
        keys = [owner.get_key(keyid) for keyid in ids]
    except ValueError:
        return {}
    return {key.id: key for key in keys if isinstance(key, Ed25519Key)}
