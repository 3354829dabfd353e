"""Refuse stored state of an unknown format before anything is written.

Each store has its own number: the state directory, the database's schema, the revocation list, the model card and the
server state. These checks only read. They leave any other fault to the code that opens the store, which knows a remedy.
"""

from __future__ import annotations

from collections.abc import Callable
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import Final

import sqlalchemy as sa

from fleetfed.cloud_coordinator.coordinator.config import CoordinatorConfig
from fleetfed.cloud_coordinator.coordinator.settings.database_url import database_file, sqlite_url
from fleetfed.cloud_coordinator.coordinator.shared_state import REVOCATIONS_DOCUMENT
from fleetfed.cloud_coordinator.coordinator.storage import migration, statements, tables
from fleetfed.cloud_coordinator.coordinator.storage.bucket import Bucket
from fleetfed.cloud_coordinator.coordinator.storage.store import snapshot
from fleetfed.cloud_coordinator.coordinator.storage.task_names import TASKS_DOCUMENT
from fleetfed.cloud_coordinator.coordinator.training.server_state import ServerState
from fleetfed.shared.errors import (
    ConfigError,
    RejectReason,
    RemoteProtocolError,
    StorageError,
    TooOldError,
    UnknownFormatError,
)
from fleetfed.shared.model.card import ModelCard
from fleetfed.shared.system.state_directory import reject_unknown_format
from fleetfed.shared.wire.envelope import digest, parse_header

_OTHER_FAULTS: Final = (
    StorageError,
    ConfigError,
    OSError,
    ValueError,
    TypeError,
    ImportError,
    sa.exc.SQLAlchemyError,
)


def check_formats(config: CoordinatorConfig) -> None:
    """Raise `UnknownFormatError` if this version cannot read a store of any task."""
    with suppress(OSError):
        for directory in (config.state, *config.state.glob("tasks/*/")):
            reject_unknown_format(directory)
    added_tasks = _check_task(config)
    for name in sorted({*config.tasks, *added_tasks}):
        _check_task(config.for_task(name))


def check_backup_formats(backup: Path, database: Path, blobs: Path) -> None:
    """Raise `ConfigError` if this version cannot read the unpacked database and objects of a backup."""
    try:
        _check_database(sqlite_url(database), lambda name: (blobs / name).read_bytes())
    except UnknownFormatError as error:
        raise ConfigError(f"{backup} cannot be restored: {error}") from error


def _check_task(config: CoordinatorConfig) -> list[str]:
    try:
        return _check_database(config.database_url, partial(_read_object, config))
    except UnknownFormatError as error:
        raise UnknownFormatError(f"cannot start from {config.state}, and changed nothing: {error}") from error


def _read_object(config: CoordinatorConfig, name: str) -> bytes:
    path = config.state / "blobs" / name
    if path.exists() or not config.storage.blobs:
        return path.read_bytes()
    return Bucket(config.storage.blobs, config.storage.blobs_options).read(name) or b""


def _check_database(url: str, read_object: Callable[[str], bytes]) -> list[str]:
    """Check a database and its latest version. Return the tasks that operators added to it."""
    try:
        file = database_file(url)
        if file and not file.exists():
            return []
        with snapshot(url) as connection:
            if migration.read_schema(connection) is None:
                return []
            revocations = connection.scalar(statements.SELECT_DOCUMENT_SQL, {"key": REVOCATIONS_DOCUMENT})
            tasks = connection.scalar(statements.SELECT_DOCUMENT_SQL, {"key": TASKS_DOCUMENT}) or b""
            versions = tables.versions.c
            query = sa.select(versions.card, versions.state).order_by(versions.version.desc()).limit(1)
            card, state = connection.execute(query).first() or (None, None)
        if revocations:
            _check_content("the revocation list", revocations, parse_header)
        for name, decode in ((card, ModelCard.decode), (state, ServerState.decode)):
            try:
                content = read_object(name.hex()) if name else b""
            except _OTHER_FAULTS:
                continue
            if digest(content) == name:
                _check_content("the latest model version", content, decode)
        return str(tasks.decode()).split()
    except UnknownFormatError:
        raise
    except _OTHER_FAULTS:
        return []


def _check_content(subject: str, content: bytes, decode: Callable[[bytes], object]) -> None:
    remedy = "Run the version that wrote it, or see docs/how-to/upgrade.md"
    try:
        decode(content)
    except UnknownFormatError as error:
        raise UnknownFormatError(f"{error}. {remedy}") from error
    except RemoteProtocolError as error:
        # A coordinator starts despite an unknown field, so that an operator can replace the model.
        if error.reason is RejectReason.UNKNOWN_VERSION and not isinstance(error, TooOldError):
            raise UnknownFormatError(f"{subject} cannot be read: {error.detail}. {remedy}") from error
