"""Export staged metadata as one JSON file to sign on other machines, and import the signatures.

The file has everything that is signed: the metadata itself and the files that it lists. Signing needs only the file and
a key; the signer cannot change the content, only add signatures.
"""

from __future__ import annotations

import json
from collections.abc import Sequence
from pathlib import Path
from typing import Final, TypedDict

from fleetfed.cloud_coordinator.authority.keys.owners import MissingSignatures, Owners
from fleetfed.shared.errors import ConfigError, RemoteProtocolError
from fleetfed.shared.system.files import write_atomic
from fleetfed.shared.trust import files, tuf
from fleetfed.shared.trust.keys import SigningKey
from fleetfed.shared.trust.tuf import Metadata, Root, Targets
from fleetfed.shared.wire.trust import MAX_BUNDLE_BYTES

_MAX_SIGNING_EXPORT_FILE_BYTES: Final = 4 * MAX_BUNDLE_BYTES


class _Request(TypedDict):
    """An exported file: the current root, the staged metadata by role, and the files that it lists by name."""

    root: object
    next: dict[str, object]
    files: dict[str, object]


def export(owners: Owners, path: Path) -> list[MissingSignatures]:
    """Write the staged metadata to ``path``; return the missing signatures.

    Raises:
        ConfigError: nothing is staged.
    """
    root = owners.staged(Root)
    targets = owners.staged(Targets)
    if root is None and targets is None:
        raise ConfigError("no trust metadata is staged, so there is nothing to sign")
    request: _Request = {"root": json.loads(owners.roots[-1]), "next": {}, "files": {}}
    for part in (root, targets):
        if part is not None:
            request["next"][part.signed.type] = json.loads(part.to_bytes())
    if targets is not None:
        for name in targets.signed.targets:
            request["files"][name] = (owners.directory / "staged" / name).read_text()
    write_atomic(path, json.dumps(request, indent=1).encode())
    return owners.missing()


def sign_file(path: Path, keys: Sequence[SigningKey]) -> list[str]:
    """Add signatures of ``keys`` to an exported file, on any machine; return a description of the signed metadata.

    Raises:
        ConfigError: the file was not made by `export`, or a key is not entitled to sign it.
    """
    request = _read(path)
    current_root = _parse_part(Root, request["root"], path)
    root = _staged_part(Root, request, path)
    targets = _staged_part(Targets, request, path)
    if targets is not None:
        for name, target in targets.signed.targets.items():
            try:
                tuf.check_file(target, str(request["files"].get(name, "")).encode(), name)
            except RemoteProtocolError as error:
                raise ConfigError(
                    f"{path}: the displayed content does not match what would be signed: {error.detail}"
                ) from error
    latest_root = root.signed if root is not None else current_root.signed
    # A new root must be signed by its own keys and those of the previous root. All other metadata must be signed by the
    # keys of the latest root.
    signed_parts = []
    for key in keys:
        signed_by_key = []
        if root is not None and any(
            key.id in tuf.keys_of(signing_root, Root.type) for signing_root in (current_root.signed, root.signed)
        ):
            tuf.sign(root, key)
            signed_by_key.append(f"root {root.signed.version}, which expires on {root.signed.expires:%Y-%m-%d}")
        if targets is not None and key.id in tuf.keys_of(latest_root, Targets.type):
            tuf.sign(targets, key)
            signed_by_key.append(
                f"targets {targets.signed.version}, which expires on {targets.signed.expires:%Y-%m-%d}"
            )
        if not signed_by_key:
            raise ConfigError(
                f"{path}: key {key.id.hex()} is not authorized to sign any of this metadata; use a different key"
            )
        signed_parts += signed_by_key
    for part in (root, targets):
        if part is not None:
            request["next"][part.signed.type] = json.loads(part.to_bytes())
    write_atomic(path, json.dumps(request, indent=1).encode())
    return signed_parts


def import_signatures(owners: Owners, path: Path) -> list[MissingSignatures]:
    """Add the signatures in ``path`` to the staged metadata; return the signatures that are still missing.

    Raises:
        ConfigError: the file was not made by `export`, or not from the metadata that is staged now.
    """
    request = _read(path)
    for part in (_merge_signatures(owners, Root, request, path), _merge_signatures(owners, Targets, request, path)):
        if part is not None:
            write_atomic(owners.directory / "staged" / f"{part.signed.type}.json", part.to_bytes())
    return owners.sign()


def _merge_signatures(owners: Owners, cls: type[tuf.S], request: _Request, path: Path) -> Metadata[tuf.S] | None:
    imported = _staged_part(cls, request, path)
    staged = owners.staged(cls)
    if imported is None:
        return None
    if staged is None or imported.signed_bytes != staged.signed_bytes:
        raise ConfigError(
            f"{path}: its {cls.type} metadata no longer matches the staged version; export a new file and have it "
            "signed"
        )
    staged.signatures |= imported.signatures
    return staged


def policy_in(path: Path) -> str:
    """Return the policy in an exported file; empty if it has none."""
    return str(_read(path)["files"].get(files.POLICY_FILE, ""))


def _read(path: Path) -> _Request:
    try:
        if path.stat().st_size > _MAX_SIGNING_EXPORT_FILE_BYTES:
            raise ConfigError(
                f"{path} is larger than {_MAX_SIGNING_EXPORT_FILE_BYTES} bytes, "
                "so it was not written by `fleetfed keys sign --export`"
            )
        request: _Request = json.loads(path.read_text("utf-8-sig"))
        tables = request["root"], request["next"], request["files"]
    except OSError as error:
        raise ConfigError(f"cannot read {path}: {error.strerror}") from error
    except (ValueError, KeyError, TypeError) as error:
        raise ConfigError(f"{path} was not written by `fleetfed keys sign --export`: {error}") from error
    if not all(isinstance(table, dict) for table in tables):
        raise ConfigError(f"{path} was not written by `fleetfed keys sign --export`")
    return request


def _staged_part(cls: type[tuf.S], request: _Request, path: Path) -> Metadata[tuf.S] | None:
    table = request["next"].get(cls.type)
    return None if table is None else _parse_part(cls, table, path)


def _parse_part(cls: type[tuf.S], table: object, path: Path) -> Metadata[tuf.S]:
    try:
        return tuf.parse(cls, json.dumps(table).encode())
    except RemoteProtocolError as error:
        raise ConfigError(f"{path}: {error.detail}") from error
