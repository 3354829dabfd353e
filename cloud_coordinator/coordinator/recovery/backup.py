"""Back up a running coordinator, and restore a backup.

A backup is a tar file. Its database is always SQLite, and can be restored into SQLite or PostgreSQL::

    backup.json      what it is a backup of, and the SHA-256 of the database
    coordinator.db   one consistent snapshot; an older schema is migrated only during the restore
    blobs/HASH       the objects that the snapshot names
    audit.head  audit.jsonl  audit-TIME.*  trust.bin

It holds no key, and nothing that the coordinator must destroy: no secret or partial sum of the open round.
So the open round cannot continue from a backup.
"""

from __future__ import annotations

import getpass
import hashlib
import io
import json
import logging
import os
import shutil
import tarfile
import tempfile
from contextlib import closing
from dataclasses import asdict, dataclass, replace
from pathlib import Path
from typing import Final

from fleetfed.cloud_coordinator.coordinator.config import CoordinatorConfig
from fleetfed.cloud_coordinator.coordinator.machine.events import DesiredState, RunRequest
from fleetfed.cloud_coordinator.coordinator.publishing.retained import PLAN_DOCUMENT
from fleetfed.cloud_coordinator.coordinator.recovery.formats import check_backup_formats
from fleetfed.cloud_coordinator.coordinator.release.log import RELEASES_DOCUMENT, ReleaseLog
from fleetfed.cloud_coordinator.coordinator.settings.database_url import database_file, sqlite_url
from fleetfed.cloud_coordinator.coordinator.storage.objectstore import ObjectStore, open_blobs
from fleetfed.cloud_coordinator.coordinator.storage.ownership import Ownership
from fleetfed.cloud_coordinator.coordinator.storage.shared_log import TRUST_FILE, fetch_files, open_audit_log
from fleetfed.cloud_coordinator.coordinator.storage.store import (
    JSON_LOGIN_DOCUMENT_PREFIX,
    RESTORE_TIME_DOCUMENT,
    RUN_DOCUMENT,
    CoordinatorStore,
    copy_if_older,
    has_tables,
)
from fleetfed.cloud_coordinator.coordinator.storage.tables import LOST_OUTCOME
from fleetfed.cloud_coordinator.coordinator.storage.task_names import task_names
from fleetfed.shared import schema
from fleetfed.shared.audit.log import FILE_NAME_PATTERN, LOG_FILE_NAME, RESTORE_EVENT, AuditEntry, signed_part
from fleetfed.shared.clock import Milliseconds, format_time
from fleetfed.shared.errors import ConfigError, StorageError
from fleetfed.shared.schema import SchemaError
from fleetfed.shared.system.blobstore import BlobStore
from fleetfed.shared.system.files import DISK, lock_directory, write_atomic
from fleetfed.shared.system.state_directory import check_format, reject_unknown_format
from fleetfed.shared.trust.certificates import Role
from fleetfed.shared.trust.identity import Identity
from fleetfed.shared.trust.store import read_intact
from fleetfed.shared.version import VERSION, format_mismatch_message
from fleetfed.shared.wire import codec
from fleetfed.shared.wire.envelope import digest
from fleetfed.shared.wire.tasks import check_names

_log = logging.getLogger(__name__)

_FORMAT_VERSION: Final = 4
_METADATA_FILE: Final = "backup.json"
_DATABASE_FILE: Final = "coordinator.db"
_TASK_BACKUP_SUFFIX: Final = ".task.tar"
"""A named task's backup is a member of the fleet's archive."""
_MAX_SNAPSHOT_ATTEMPTS: Final = 3
"""A backup is retried, because the running coordinator may delete an object before it is copied."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Backup:
    """The metadata of a backup.

    Attributes:
        format: The version of the backup format.
        software: The FleetFed version that wrote the backup.
        fleet, authority: Name of the fleet, and its authority's public key in hex.
        created: When the backup was made, in unix milliseconds.
        version, round: The latest version and round in the backup, or 0.
        database: SHA-256 of the database file, in hex.
    """

    format: int = _FORMAT_VERSION
    software: str = VERSION
    fleet: str
    authority: str
    created: Milliseconds
    version: int
    round: int
    database: str


def write_backup(
    config: CoordinatorConfig, file: Path, *, now: Milliseconds, identity: Identity | None = None
) -> Backup:
    """Write a backup to ``file``, which is replaced only by a complete one. The coordinator may run meanwhile.

    Raises:
        ConfigError: The coordinator has never run with these settings, or ``file`` must not be replaced.
        StorageError: The database or an object cannot be read.
    """
    identity = identity or Identity.load(config.identity, role=Role.COORDINATOR)
    if (database := database_file(config.database_url)) and not database.exists():
        raise ConfigError(f"{database} does not exist, so there is nothing to back up. Check --config.")
    blobs = open_blobs(config.state / "blobs", config.storage.blobs, config.storage.blobs_options)
    file.parent.mkdir(parents=True, exist_ok=True)
    with tempfile.TemporaryDirectory(dir=file.parent, prefix=f".{file.name}.") as scratch:
        attempts = _MAX_SNAPSHOT_ATTEMPTS
        partial = Path(scratch, "backup.tar")
        while True:
            attempts -= 1
            try:
                with tarfile.open(partial, "w") as archive:
                    metadata = _write(archive, config, blobs, identity, Path(scratch, f"{attempts}.db"), now)
                break
            except StorageError:
                if not attempts:
                    raise
        _check_replaceable(file, metadata)
        partial.chmod(0o600)
        with partial.open("rb") as written:
            os.fsync(written.fileno())
        partial.replace(file)
    DISK.sync(file.parent)
    return metadata


def back_up_before_migration(config: CoordinatorConfig, identity: Identity, schema: int, *, now: Milliseconds) -> None:
    """Write a backup of all tasks to the locked state directory. Raises as `write_backup`."""
    file = config.state / f"schema-{schema}.tar"
    for interrupted in config.state.glob(f".{file.name}.*"):
        shutil.rmtree(interrupted)
    write_backup(config, file, now=now, identity=identity)
    _log.warning("migrating the database from schema %d. Its backup is %s", schema, file)


def _open_copy(file: Path, blobs: BlobStore) -> closing[CoordinatorStore]:
    """Open a temporary database, which needs no backup before it is migrated."""
    return closing(CoordinatorStore(sqlite_url(file), blobs, back_up=lambda _: None))


def _check_replaceable(file: Path, new: Backup) -> None:
    """Reject an existing file, unless it is an earlier backup of the same fleet."""
    if not file.exists() or not file.stat().st_size:
        return
    try:
        with tarfile.open(file) as archive:
            old = json.load(archive.extractfile(_METADATA_FILE) or io.BytesIO())
        if old["authority"] != new.authority:
            problem = "is a backup of a different fleet"
        elif old["version"] > new.version:
            problem = f"holds version {old['version']}, but this database is only at version {new.version}"
        else:
            return
    except (tarfile.TarError, EOFError, ValueError, KeyError, TypeError):
        problem = "is not a valid backup"
    raise ConfigError(f"{file} was not replaced, because it {problem}. Check --config, or choose a different file.")


def _write(
    archive: tarfile.TarFile,
    config: CoordinatorConfig,
    blobs: BlobStore,
    identity: Identity,
    copy: Path,
    now: Milliseconds,
) -> Backup:
    # An older schema is backed up unchanged, so that the older FleetFed version can restore it. This code reads from a
    # second, migrated copy.
    is_older = copy_if_older(config.database_url, copy)
    with _open_copy(Path(shutil.copy(copy, copy.with_suffix(".migrated"))) if is_older else copy, blobs) as store:
        if not is_older:
            store.replace_content(config.database_url)
        # Prefer the database's copies, because a standby's local files may be out of date.
        files = store.files() or _local_files(config.state)
        last = _make_restorable(store, now)
        latest = store.latest_version()
        names = store.references()
        # A repair may have dropped objects of the previous manifest. They are optional, as the coordinator runs without
        # them.
        optional = set[bytes](store.published())
        if releases := store.decoded_document(RELEASES_DOCUMENT, ReleaseLog, description="release log"):
            optional |= releases.objects
        tasks = task_names(store, config.tasks)
    metadata = Backup(
        fleet=identity.certificate.fleet,
        authority=identity.authority_key.hex(),
        created=now,
        version=latest.version if latest else 0,
        round=last,
        database=_sha256(copy),
    )

    def add(name: str, content: bytes) -> None:
        member = tarfile.TarInfo(name)
        member.size = len(content)
        member.mtime = now // 1000
        member.mode = 0o600
        archive.addfile(member, io.BytesIO(content))

    add(_METADATA_FILE, json.dumps(asdict(metadata), indent=2).encode())
    archive.add(copy, _DATABASE_FILE)
    for name in sorted(names | optional):
        if name not in optional or blobs.has(name):
            add(f"blobs/{name.hex()}", blobs.get(name))
    for file in sorted(name for name in files if name == TRUST_FILE or FILE_NAME_PATTERN.fullmatch(name)):
        add(file, files[file])
    for task in tasks:
        # A task that was just configured has no database yet.
        if has_tables((task_config := config.for_task(task)).database_url):
            write_backup(
                task_config, part := copy.with_name(f"{task}{_TASK_BACKUP_SUFFIX}"), now=now, identity=identity
            )
            archive.add(part, part.name)
    return metadata


def _earlier_logs(directory: Path) -> list[Path]:
    return [path for path in directory.glob("audit-*") if FILE_NAME_PATTERN.fullmatch(path.name)]


def _local_files(state: Path) -> dict[str, bytes]:
    files = signed_part(state / LOG_FILE_NAME) | {path: path.read_bytes() for path in _earlier_logs(state)}
    if trust := read_intact(state / TRUST_FILE):
        files[state / TRUST_FILE] = trust
    return {path.name: content for path, content in files.items()}


def _make_restorable(store: CoordinatorStore, now: Milliseconds) -> int:
    """End the open round of a snapshot, remove its secrets and pause its rounds; return the last round's number."""
    last = next(iter(store.rounds(limit=1)), None)
    with store.transaction():
        store.drop_files()
        if last is not None and not last.outcome:
            ended = {"outcome": LOST_OUTCOME, "reason": "it was open during the backup", "closed": now}
            store.update_round(replace(last, report=last.report | {"expected": 0}, **ended))  # type: ignore[arg-type]
            store.forget_words(last.number)
            store.delete_document(PLAN_DOCUMENT)
        run = store.decoded_document(RUN_DOCUMENT, RunRequest, description="run request")
        if run is not None and run.desired_state is DesiredState.ROUNDS:
            problem = f"the backup of {format_time(now)} was restored; `fleetfed round start` continues"
            store.put_document(
                RUN_DOCUMENT,
                codec.encode(
                    replace(run, desired_state=DesiredState.PAUSE, problem=problem, caught_up=False, measurement=None)
                ),
            )
    return last.number if last else 0


def restore_backup(config: CoordinatorConfig, file: Path, *, now: Milliseconds) -> tuple[Backup, Path | None]:
    """Replace the database with a backup's, and add its objects. An existing audit log is newer, so it stays.

    Permissions for JSON requests are deleted. Commands that were signed before ``now``, in unix milliseconds, are
    rejected.

    Returns:
        The backup's metadata, and the directory to which the old database was moved, or None if there was none.

    Raises:
        ConfigError: The file is not an intact backup of this fleet and format, or the coordinator is running. The
            database is unchanged.
        StorageError: The state directory or the database cannot be written.
    """
    identity = Identity.load(config.identity, role=Role.COORDINATOR)
    state = config.state
    with lock_directory(state), tempfile.TemporaryDirectory(dir=state, prefix=".restore.") as scratch:
        reject_unknown_format(state)
        unpacked = Path(scratch)
        metadata = _unpack(file, unpacked, identity)
        parts = {
            path.name.removesuffix(_TASK_BACKUP_SUFFIX): path
            for path in sorted(unpacked.glob(f"*{_TASK_BACKUP_SUFFIX}"))
        }
        check_names(parts)
        for name, part in parts.items():
            _unpack(part, unpacked / "tasks" / name, identity)
        check_format(state, replaceable=None)
        blobs, replaced = _prepare(config, unpacked, now)
        with closing(CoordinatorStore(config.database_url, blobs)) as store:
            for name in parts:
                task = config.for_task(name)
                source = unpacked / "tasks" / name
                task_blobs, task_replaced = _prepare(task, source, now)
                with closing(CoordinatorStore(task.database_url, task_blobs)) as task_store:
                    _load(task_store, task_blobs, source, task_replaced, now)
            fetch_files(state, store)
            _load(store, blobs, unpacked, replaced, now)
            for names in (
                (TRUST_FILE,),
                (*(path.name for path in _earlier_logs(unpacked)), "audit.head", LOG_FILE_NAME),
            ):
                if not (state / names[-1]).exists():
                    for name in (name for name in names if (unpacked / name).exists()):
                        write_atomic(state / name, (unpacked / name).read_bytes(), mode=0o600)
            facts = {"created": format_time(metadata.created), "version": metadata.version, "round": metadata.round}
            log = open_audit_log(state, identity, store)
            log.append(AuditEntry(who=getpass.getuser(), what=RESTORE_EVENT, about=facts), now=now)
    return metadata, replaced


def _load(store: CoordinatorStore, blobs: BlobStore, unpacked: Path, replaced: Path | None, now: Milliseconds) -> None:
    with _open_copy(unpacked / _DATABASE_FILE, blobs) as snapshot, snapshot.transaction():
        # The backup does not know which permissions were withdrawn, or which commands were answered, after it was made.
        # So delete all JSON logins, and store the restore time to reject replayed commands.
        snapshot.delete_documents(JSON_LOGIN_DOCUMENT_PREFIX)
        snapshot.put_document(RESTORE_TIME_DOCUMENT, now.to_bytes(8, "big"))
    store.replace_content(sqlite_url(unpacked / _DATABASE_FILE))
    # Claim only a local directory, whose old objects were set aside. Another coordinator may use an object store.
    if replaced and not isinstance(blobs, ObjectStore):
        Ownership(store, blobs).claim()


def claim_store(config: CoordinatorConfig) -> None:
    """Make the database of each task the owner of its stored objects.

    Raises:
        ConfigError: The coordinator is running, or has no model.
        StorageError: The database or the object store cannot be used.
    """
    with lock_directory(config.state):
        blobs = open_blobs(config.state / "blobs", config.storage.blobs, config.storage.blobs_options)
        with closing(CoordinatorStore(config.database_url, blobs)) as store:
            if store.latest_version() is not None:
                Ownership(store, blobs).claim()
            elif not Ownership(store, blobs).renew():
                raise ConfigError(
                    f"the database for {config.state} has no model, so it would delete every object. "
                    "Check storage.database, or start the coordinator first."
                )
            for task in task_names(store, config.tasks):
                claim_store(config.for_task(task))


def _prepare(config: CoordinatorConfig, unpacked: Path, now: Milliseconds) -> tuple[BlobStore, Path | None]:
    """Add a backup's objects to a task's store; return the store, and where its old database was moved."""
    blobs = open_blobs(config.state / "blobs", config.storage.blobs, config.storage.blobs_options)
    blobs.discard_corrupt()
    for path in (unpacked / "blobs").iterdir():
        blobs.put(path.read_bytes())
    return blobs, _set_aside(config, blobs, config.state / f"replaced-{now}")


def _unpack(file: Path, target: Path, identity: Identity) -> Backup:
    """Extract a backup and verify it."""
    (target / "blobs").mkdir(parents=True)
    try:
        with tarfile.open(file) as archive:
            for member in archive:
                # Only the last part of a name is used, so that no member can be written outside of the target.
                directory = target / "blobs" if member.name.startswith("blobs/") else target
                if member.isfile() and (content := archive.extractfile(member)):
                    with content, (directory / Path(member.name).name).open("wb") as copy:
                        shutil.copyfileobj(content, copy)
        table = json.loads((target / _METADATA_FILE).read_bytes())
        if table["format"] != _FORMAT_VERSION:
            subject = f"{file}, written by FleetFed {table['software']},"
            written = format_mismatch_message(subject, table["format"], _FORMAT_VERSION)
            raise ConfigError(f"{written}. Restore it with the version that wrote it.")
        metadata = schema.build(Backup, table)
        if metadata.database != _sha256(target / _DATABASE_FILE):
            raise ValueError("the database does not match its SHA-256 hash")
        unpacked = BlobStore(target / "blobs")
        check_backup_formats(file, target / _DATABASE_FILE, unpacked.root)
        with _open_copy(target / _DATABASE_FILE, unpacked) as store:
            # A backup of an older schema is not made restorable when it is written, so do that now.
            _make_restorable(store, metadata.created)
            needed = store.references() - set(store.published())
        present = {digest(path.read_bytes()) for path in (target / "blobs").iterdir()}
        if needed - present or present != {bytes.fromhex(path.name) for path in (target / "blobs").iterdir()}:
            raise ValueError("a model file is missing or corrupt")
    except (tarfile.TarError, FileNotFoundError, EOFError, ValueError, KeyError, TypeError, SchemaError) as error:
        cause = str(error).splitlines()[0].rstrip(":")
        raise ConfigError(
            f"{file} is not a valid backup ({cause}). Use a different file created by `fleetfed coordinator backup`."
        ) from error
    if (metadata.fleet, metadata.authority) != (identity.certificate.fleet, identity.authority_key.hex()):
        raise ConfigError(
            f"{file} is a backup of a different fleet ({metadata.fleet}, authority {metadata.authority[:12]})"
        )
    return metadata


def _set_aside(config: CoordinatorConfig, blobs: BlobStore, directory: Path) -> Path | None:
    """Move the database that a restore replaces, and its objects, to ``directory``. Return None if there is none."""
    database = database_file(config.database_url)
    if database is None:
        # This also takes PostgreSQL's lock, which a coordinator on another machine would hold.
        with closing(CoordinatorStore(config.database_url, blobs)) as store:
            if store.latest_version() is None:
                return None
    elif not database.exists():
        return None
    shutil.copytree(config.state / "blobs", directory / "blobs", copy_function=_link_or_copy)
    if database is None:
        with closing(CoordinatorStore(sqlite_url(directory / _DATABASE_FILE), blobs)) as store:
            store.replace_content(config.database_url)
    else:
        for path in database.parent.glob(f"{database.name}*"):
            shutil.move(path, directory / path.name)
    return directory


def _link_or_copy(source: str, target: str) -> None:
    try:
        os.link(source, target)
    except OSError:
        shutil.copy(source, target)


def _sha256(path: Path) -> str:
    with path.open("rb") as file:
        return hashlib.file_digest(file, "sha256").hexdigest()
