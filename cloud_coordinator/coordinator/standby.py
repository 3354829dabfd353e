"""Wait until no other coordinator uses the PostgreSQL database. A database lock replaces leader election.

A standby holds a second lock, `_NEXT_IN_LINE_LOCK_ID`, from the time it is next in line until it exits. So only one
standby at a time tries to take over. A standby that is not ready gives up that lock.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable, Coroutine
from typing import Any, Final

import sqlalchemy as sa
from sqlalchemy.exc import SQLAlchemyError

from fleetfed.cloud_coordinator.coordinator.config import CoordinatorConfig
from fleetfed.cloud_coordinator.coordinator.recovery import readiness
from fleetfed.cloud_coordinator.coordinator.storage.store import ADVISORY_LOCK_ID, KEEPALIVE_SQL, CoordinatorStore
from fleetfed.shared.errors import ConfigError, StorageError
from fleetfed.shared.monitoring import common_metrics
from fleetfed.shared.monitoring.catalog import MetricSource
from fleetfed.shared.monitoring.samples import Samples
from fleetfed.shared.node.service import Service, run_program
from fleetfed.shared.system.extras import how_to_install
from fleetfed.shared.system.systemd import Notifier
from fleetfed.shared.trust.certificates import Role
from fleetfed.shared.trust.identity import Identity
from fleetfed.shared.wire.readiness import NotReady

_log = logging.getLogger(__name__)

_NEXT_IN_LINE_LOCK_ID: Final = ADVISORY_LOCK_ID + (1 << 32)
_IS_FREE_SQL: Final = sa.text(
    f"SELECT CASE WHEN NOT pg_try_advisory_lock({_NEXT_IN_LINE_LOCK_ID}) THEN false "
    f"WHEN pg_try_advisory_lock({ADVISORY_LOCK_ID}) THEN pg_advisory_unlock({ADVISORY_LOCK_ID}) ELSE false END"
)
_CHECKING_MESSAGE: Final = "checking the database, the object store and the broker"
_LOCK_POLL_INTERVAL_SECONDS: Final = 0.5
"""Both the standby and the active coordinator check the lock at this interval."""
_FREE_POLLS_BEFORE_TAKEOVER: Final = 4
"""Consecutive checks that must find the lock free. Meanwhile, a coordinator that lost its lock notices and exits."""
_READINESS_PROBE_RETRY_SECONDS: Final = 2.0
_READINESS_PROBE_INTERVAL_SECONDS: Final = 10.0
"""A readiness check that takes longer than this counts as failed while it is still running."""


class Standby(Service):
    """A coordinator that only waits and answers health checks. It publishes and signs nothing.

    Attributes:
        takes_over: Whether `run` returned because the database is free.
    """

    def __init__(self, config: CoordinatorConfig, engine: sa.Engine) -> None:
        certificate = Identity.load(config.identity, role=Role.COORDINATOR).certificate
        super().__init__("coordinator", certificate, config.state, config.monitoring)
        self.takes_over = False
        self._config = config
        self._engine = engine
        self._problem = self._probe_problem = _CHECKING_MESSAGE
        readiness.check_settings(config)

    async def start(self) -> list[Coroutine[Any, Any, None]]:
        """Return the tasks that check readiness and watch the lock."""
        _log.info("standing by until no other coordinator uses the database")
        return [self._probe(), self._watch()]

    async def _probe(self) -> None:
        while True:
            check = asyncio.ensure_future(asyncio.to_thread(self._find_problem))
            if not (await asyncio.wait([check], timeout=_READINESS_PROBE_INTERVAL_SECONDS))[0]:
                self._probe_problem = (
                    self._probe_problem or "the database, the object store or the broker does not answer"
                )
            self._probe_problem = await check
            await asyncio.sleep(
                _READINESS_PROBE_RETRY_SECONDS if self._probe_problem else _READINESS_PROBE_INTERVAL_SECONDS
            )

    def _find_problem(self) -> str:
        try:
            readiness.check_storage(self._config)
            readiness.check_broker(self._config.connection(self.id))
        except (SQLAlchemyError, ConfigError, StorageError) as error:
            return _describe(error)
        return ""

    def _is_free(self) -> bool:
        if self._probe_problem:
            # Closing the connection releases `_NEXT_IN_LINE_LOCK_ID` for a standby that is ready.
            self._engine.dispose()
            return False
        with self._engine.begin() as connection:
            connection.exec_driver_sql(KEEPALIVE_SQL)
            return bool(connection.scalar(_IS_FREE_SQL))

    async def _watch(self) -> None:
        free_polls = 0
        while free_polls < _FREE_POLLS_BEFORE_TAKEOVER:
            try:
                free_polls = free_polls + 1 if await asyncio.to_thread(self._is_free) else 0
                problem = self._probe_problem
            except SQLAlchemyError as error:
                free_polls = 0
                problem = _describe(error)
            if problem != self._problem:
                self._problem = problem
                self.update_status()
                if problem:
                    _log.error("%s", problem)
            self.systemd.ready(problem or "standby")
            await asyncio.sleep(_LOCK_POLL_INTERVAL_SECONDS)
        _log.warning("no other coordinator uses the database; taking over")
        # The process continues, so it must not tell systemd that it is stopping.
        self.takes_over, self.systemd = True, Notifier({})
        super().stop()

    def stop(self) -> None:
        """Ask `run` to return without a takeover."""
        self.takes_over = False
        super().stop()

    async def say_goodbye(self) -> None:
        """Do nothing, because a standby never announces itself to the fleet."""

    async def close(self) -> None:
        """Do nothing, because the database connection outlives the wait."""

    def not_ready(self) -> NotReady:
        """Return why this standby could not take over now; empty if it could."""
        return NotReady(self._problem)

    def status(self) -> dict[str, object]:
        """Return the standby's part of ``status.json``."""
        return {"state": "standby"}

    def collect(self) -> Samples:
        """Return the metrics of identity and readiness."""
        samples = Samples(MetricSource.COORDINATOR)
        common_metrics.add_identity(samples, self.certificate, ready=self._problem)
        return samples


def _describe(error: Exception) -> str:
    if isinstance(error, SQLAlchemyError):
        return f"cannot use the database: {getattr(error, 'orig', error)}".splitlines()[0]
    return str(error)


def stand_by(config: CoordinatorConfig, take_over: Callable[[], None]) -> None:
    """Call ``take_over`` once no other coordinator uses the database. Return without it on SIGTERM or SIGINT.

    Raises:
        ConfigError: The state is not shared, a setting cannot be used, or as `run_program`.
    """
    if not config.database_url.startswith("postgresql") or not config.storage.blobs:
        raise ConfigError(
            "--standby needs state that another machine can use. Set storage.database to a PostgreSQL URL, and "
            "storage.blobs to an object store. See docs/how-to/standby.md"
        )
    try:
        # The pool keeps its single connection open between checks, which keeps `_NEXT_IN_LINE_LOCK_ID` held. It
        # reconnects after a failure.
        engine = sa.create_engine(config.database_url, pool_size=1, connect_args=readiness.DATABASE_TIMEOUTS)
    except (SQLAlchemyError, ModuleNotFoundError) as error:
        raise ConfigError(f"storage.database: {error}. Check the URL, and {how_to_install('postgres')}") from error

    standbys: list[Standby] = []

    def make() -> Standby:
        standbys.append(Standby(config, engine))
        return standbys[0]

    try:
        run_program(config.state, make, replaceable=None)
        if standbys[0].takes_over:
            take_over()
    finally:
        engine.dispose()


async def watch_lock(store: CoordinatorStore) -> None:
    """Fail with a `StorageError` as soon as a shared database's connection, which holds the lock, is lost."""
    while store.is_shared:
        store.ping()
        await asyncio.sleep(_LOCK_POLL_INTERVAL_SECONDS)
