"""Check that a standby could take over, without disturbing the active coordinator."""

from __future__ import annotations

import asyncio
import contextlib
import secrets
from dataclasses import replace
from typing import Final

import sqlalchemy as sa

from fleetfed.cloud_coordinator.coordinator.config import CoordinatorConfig
from fleetfed.cloud_coordinator.coordinator.storage import migration, statements, tables
from fleetfed.cloud_coordinator.coordinator.storage.bucket import Bucket
from fleetfed.cloud_coordinator.coordinator.storage.engine import make_engine
from fleetfed.cloud_coordinator.coordinator.storage.task_names import TASKS_DOCUMENT
from fleetfed.cloud_coordinator.coordinator.training.custom_optimizer import StoredOptimizer
from fleetfed.cloud_coordinator.coordinator.training.evaluate import make_evaluator
from fleetfed.shared.errors import ConfigError, StorageError
from fleetfed.shared.mqtt import network
from fleetfed.shared.mqtt.config import ConnectionConfig
from fleetfed.shared.mqtt.connection import BrokerConnection, ConnectError
from fleetfed.shared.mqtt.meter import ByteMeter
from fleetfed.shared.mqtt.slots import SLOT_SEPARATOR

_CONNECT_TIMEOUT_SECONDS: Final = 5
_CERTIFICATE_REJECTION_WAIT_SECONDS: Final = 1.0
DATABASE_TIMEOUTS: Final = {"connect_timeout": _CONNECT_TIMEOUT_SECONDS, "tcp_user_timeout": 20_000}
_PROBE_FILE: Final = ".probe"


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
    """Check that the broker would admit this coordinator. Blocks, and must not run on an event loop.

    Raises:
        ConfigError: The broker cannot be reached or trusted, or it rejects the certificate or the password.
    """
    try:
        if config.tls is not None and config.client_certificate:
            _present_certificate(config)
        else:
            asyncio.run(_log_in(config))
    except (OSError, ConnectError) as error:
        raise ConfigError(
            f"cannot log in to the broker at {config.host}:{config.port}: {error}. Check [broker]."
        ) from error


def _present_certificate(config: ConnectionConfig) -> None:
    """Authenticate with TLS alone. An MQTT login would take over the session that belongs to the certificate."""
    context = network.tls_context(config)
    assert context is not None
    with (
        network.connect(config.host, config.port, via=config, timeout=_CONNECT_TIMEOUT_SECONDS) as plain,
        context.wrap_socket(plain, server_hostname=config.host) as secure,
        contextlib.suppress(TimeoutError),
    ):
        # With TLS 1.3, a rejection arrives after the handshake. A broker that accepts the certificate stays silent.
        secure.settimeout(_CERTIFICATE_REJECTION_WAIT_SECONDS)
        if not secure.recv(1):
            raise ConnectionError("it closed the connection, so the certificate may be revoked or expired")


async def _log_in(config: ConnectionConfig) -> None:
    """Log in with a unique client id, so that the active coordinator's MQTT session is not taken over."""
    probe_config = replace(config, client_id=f"{config.client_id}{SLOT_SEPARATOR}{secrets.token_hex(4)}")
    connection = BrokerConnection(
        probe_config,
        version5=False,
        will=None,
        meter=ByteMeter(),
        on_message=lambda *_: None,
        on_malformed=lambda: None,
        clean=True,
    )
    await connection.open()
    await connection.close(graceful=True)


def check_storage(config: CoordinatorConfig) -> None:
    """Check that each task's database and object store are writable, and belong together.

    Raises:
        ConfigError, StorageError: They are not.
        SQLAlchemyError: The database cannot be used.
    """
    latest, added = _read_database(config.database_url)
    bucket = Bucket(config.storage.blobs, config.storage.blobs_options)
    # A local file is enough, because the coordinator uploads it when it starts.
    if latest and not (config.state / "blobs" / latest).exists() and bucket.read(latest, limit=1) is None:
        raise StorageError(
            f"{bucket} lacks the latest model. Check storage.blobs and its mount. If the file is lost, start the "
            "coordinator once without --standby."
        )
    # Listing, writing and deleting are separate permissions, so test each.
    bucket.names()
    bucket.write(_PROBE_FILE, b"")
    bucket.remove(_PROBE_FILE)
    for name in sorted({*config.tasks, *added}):
        check_storage(config.for_task(name))


def _read_database(url: str) -> tuple[str, list[str]]:
    """Return the file name of the latest model, or an empty string, and the tasks that operators added."""
    with make_engine(url, poolclass=sa.NullPool, connect_args=DATABASE_TIMEOUTS).connect() as connection:
        # An older schema is migrated at the takeover, when the active coordinator no longer uses it.
        if migration.read_schema(connection) is None:
            return "", []
        added = connection.scalar(statements.SELECT_DOCUMENT_SQL, {"key": TASKS_DOCUMENT}) or b""
        # This changes no row, but fails on a replica or without the permission to write.
        connection.execute(sa.delete(tables.documents).where(sa.false()))
        latest = connection.scalar(
            sa.select(tables.versions.c.file).order_by(tables.versions.c.version.desc()).limit(1)
        )
        return (latest or b"").hex(), added.decode().split()
