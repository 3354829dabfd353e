"""What FleetFed demands of TUF's metadata in addition to the specification."""

from __future__ import annotations

import json
from datetime import UTC, datetime

import pytest
from fleetfed_testing.trust_repository import Owners, key
from securesystemslib.exceptions import UnverifiedSignatureError
from securesystemslib.signer import Signature

from fleetfed.shared.errors import RemoteProtocolError
from fleetfed.shared.trust import tuf


def test_key_name_round_trips_and_defaults_to_the_key_id_prefix() -> None:
    named = tuf.Ed25519Key.of(key("a").public, "alice")
    assert tuf.Ed25519Key.from_dict(named.keyid, named.to_dict()).name == "alice"
    named.unrecognized_fields.clear()
    assert named.name == key("a").id.hex()[:8]


def test_modified_metadata_fails_signature_verification() -> None:
    parts = Owners().parts()
    root = tuf.parse(tuf.Root, parts.roots[0]).signed
    timestamp = tuf.parse(tuf.Timestamp, parts.timestamp)
    tuf.verify(timestamp, root, "timestamp")
    timestamp.signed.version += 1
    with pytest.raises(RemoteProtocolError, match="signed by 0/1 keys"):
        tuf.verify(timestamp, root, "timestamp")


def test_non_hex_signature_raises_unverified_signature_error() -> None:
    """TUF then counts the other signatures."""
    public = tuf.Ed25519Key.of(key("a").public, "")
    with pytest.raises(UnverifiedSignatureError):
        public.verify_signature(Signature(public.keyid, "zz"), b"data")


def test_metadata_of_another_role_is_rejected() -> None:
    with pytest.raises(RemoteProtocolError, match="found snapshot metadata, expected timestamp"):
        tuf.parse(tuf.Timestamp, Owners().parts().snapshot)


@pytest.mark.parametrize("name", [None, tuf.TARGETS_METADATA_FILE])
def test_metadata_version_above_63_bits_is_rejected(name: str | None) -> None:
    snapshot = json.loads(Owners().parts().snapshot)
    part = snapshot["signed"]["meta"][name] if name else snapshot["signed"]
    part["version"] = 2**63 - 1
    tuf.parse(tuf.Snapshot, json.dumps(snapshot).encode())
    part["version"] = 2**63
    with pytest.raises(RemoteProtocolError, match=r"invalid version \(9223372036854775808\)"):
        tuf.parse(tuf.Snapshot, json.dumps(snapshot).encode())


@pytest.mark.parametrize(("length", "algorithm"), [(None, "sha256"), (4, "sha512"), (4, None)])
def test_file_entry_without_length_or_sha256_is_rejected(length: int | None, algorithm: str | None) -> None:
    hashes = tuf.MetaFile.from_data(1, b"data", [algorithm]).hashes if algorithm else None
    with pytest.raises(RemoteProtocolError, match="missing its length or SHA-256"):
        tuf.check_file(tuf.MetaFile(1, length, hashes), b"data", "file")


def test_metadata_times_are_truncated_to_seconds_in_utc() -> None:
    assert tuf.to_datetime(1999) == datetime(1970, 1, 1, 0, 0, 1, tzinfo=UTC)


def test_targets_may_lack_delegations_but_cannot_delegate_to_another_kind_of_key() -> None:
    targets = json.loads(Owners().parts().targets)
    (delegated,) = targets["signed"]["delegations"]["keys"].values()
    delegated.update(keytype="rsa", scheme="rsassa-pss-sha256")
    with pytest.raises(RemoteProtocolError, match="is not an Ed25519 key"):
        tuf.parse(tuf.Targets, json.dumps(targets).encode())
    del targets["signed"]["delegations"]
    assert tuf.parse(tuf.Targets, json.dumps(targets).encode()).signed.delegations is None
