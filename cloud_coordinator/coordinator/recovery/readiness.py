"""Check that a standby could take over, without disturbing the active coordinator."""

from __future__ import annotations

from typing import Final

import sqlalchemy as sa

from fleetfed.cloud_coordinator.coordinator.config import CoordinatorConfig
from fleetfed.cloud_coordinator.coordinator.control.tasks import TASKS
from fleetfed.cloud_coordinator.coordinator.storage import statements, tables
from fleetfed.cloud_coordinator.coordinator.storage.bucket import Bucket
from fleetfed.cloud_coordinator.coordinator.storage.store import SCHEMA_KEY
from fleetfed.cloud_coordinator.coordinator.training.custom_optimizer import StoredOptimizer
from fleetfed.cloud_coordinator.coordinator.training.evaluate import make_evaluator
from fleetfed.shared.errors import ConfigError, StorageError
from fleetfed.shared.mqtt import network
from fleetfed.shared.mqtt.config import ConnectionConfig

_TIMEOUT: Final = 5
"""Seconds to wait for a connection."""
DATABASE_TIMEOUTS: Final = {"connect_timeout": _TIMEOUT, "tcp_user_timeout": 20_000}
_PROBE: Final = ".probe"


def check_settings(config: CoordinatorConfig) -> None:
    """Load the validation sets and the custom code of all tasks.

    Raises:
        ConfigError: One of them cannot be used.
    """
    for task in map(config.for_task, ("", *config.tasks)):
        make_evaluator(task)
        if task.optimizer.factory:
            StoredOptimizer.load(task.optimizer.factory)


def check_broker(config: ConnectionConfig) -> None:
    """Connect to the broker without logging in, which would disconnect the active coordinator.

    Raises:
        ConfigError: The TLS files cannot be used, or the broker cannot be reached or trusted.
    """
    try:
        context = network.tls_context(config)
        with network.connect(config.host, config.port, via=config, timeout=_TIMEOUT) as plain:
            if context is not None:
                context.wrap_socket(plain, server_hostname=config.host).close()
    except OSError as error:
        raise ConfigError(
            f"cannot reach the broker at {config.host}:{config.port}: {error}. Check [broker]."
        ) from error


def check_storage(config: CoordinatorConfig) -> None:
    """Check that each task's database and object store are writable, and belong together.

    Raises:
        ConfigError, StorageError: They are not.
        SQLAlchemyError: The database cannot be used.
    """
    latest, added = _read_database(config.database_url)
    bucket = Bucket(config.storage.blobs, config.storage.blobs_options)
    # A local file is enough, because a start uploads it.
    if latest and not (config.state / "blobs" / latest).exists() and bucket.read(latest, limit=1) is None:
        raise StorageError(
            f"{bucket} lacks the latest model. Check storage.blobs and its mount. If the file is lost, start the "
            "coordinator once without --standby."
        )
    # Listing, writing and deleting are separate permissions.
    bucket.names()
    bucket.write(_PROBE, b"")
    bucket.remove(_PROBE)
    for name in sorted({*config.tasks, *added}):
        check_storage(config.for_task(name))


def _read_database(url: str) -> tuple[str, list[str]]:
    """Return the file name of the latest model, or an empty string, and the tasks that operators added."""
    with sa.create_engine(url, poolclass=sa.NullPool, connect_args=DATABASE_TIMEOUTS).connect() as connection:
        if not sa.inspect(connection).has_table(tables.documents.name):
            return "", []
        schema, added = (connection.scalar(statements.DOCUMENT, {"key": key}) or b"" for key in (SCHEMA_KEY, TASKS))
        if schema not in (b"", str(tables.SCHEMA).encode()):
            raise StorageError(
                f"the database has schema {schema.decode(errors='replace')}, but this version uses schema "
                f"{tables.SCHEMA}. Run the same version of FleetFed as the active coordinator."
            )
        # This changes no row, but fails on a replica or without the permission to write.
        connection.execute(sa.delete(tables.documents).where(sa.false()))
        latest = connection.scalar(
            sa.select(tables.versions.c.file).order_by(tables.versions.c.version.desc()).limit(1)
        )
        return (latest or b"").hex(), added.decode().split()
