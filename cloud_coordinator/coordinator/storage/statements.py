"""The SQL statements that run for every round or status. They are built once, because building is the slow part.

An ``UPDATE`` sets the columns that are named among its parameters.
"""

from __future__ import annotations

from typing import Any, Final

import sqlalchemy as sa

from fleetfed.cloud_coordinator.coordinator.storage.tables import (
    Origin,
    costs,
    devices,
    documents,
    exchanges,
    published,
    requests,
    reveals,
    rounds,
    seals,
    versions,
)


def _parameter(name: str = "key") -> sa.BindParameter[Any]:
    return sa.bindparam(name)


SELECT_DOCUMENT_SQL: Final = sa.select(documents.c.value).where(documents.c.name == _parameter())
UPDATE_DOCUMENT_SQL: Final = sa.update(documents).where(documents.c.name == _parameter())

INSERT_VERSION_SQL: Final = sa.insert(versions)
UPDATE_VERSION_SQL: Final = sa.update(versions).where(versions.c.version == _parameter())
SELECT_VERSION_WITH_FILE_SQL: Final = sa.select(versions.c.version).where(versions.c.sha256 == _parameter()).limit(1)
SELECT_ORIGIN_SQL: Final = (
    sa.select(versions.c.version, versions.c.source)
    .where(versions.c.origin != Origin.ROUND.value, versions.c.version <= _parameter())
    .order_by(versions.c.version.desc())
    .limit(1)
)

INSERT_ROUND_SQL: Final = sa.insert(rounds)
UPDATE_ROUND_SQL: Final = sa.update(rounds).where(rounds.c.number == _parameter())
SELECT_ROUND_SQL: Final = sa.select(rounds).where(rounds.c.number == _parameter())
SELECT_ROUNDS_SQL: Final = (
    sa.select(rounds).order_by(rounds.c.number.desc()).limit(sa.bindparam("limit", type_=sa.Integer))
)

INSERT_EXCHANGE_SQL: Final = sa.insert(exchanges)
SELECT_EXCHANGE_SQL: Final = sa.select(exchanges).where(
    exchanges.c.round == _parameter(), exchanges.c.gateway == _parameter("gateway")
)
INSERT_REVEAL_SQL: Final = sa.insert(reveals)
UPDATE_REVEALS_SQL: Final = sa.update(reveals).where(reveals.c.round == _parameter())
SELECT_REVEALS_SQL: Final = (
    sa.select(
        exchanges.c.gateway,
        reveals.c.reveal_header,
        reveals.c.receipt,
        reveals.c.left_out,
        sa.func.coalesce(reveals.c.failed, "").label("failed"),
    )
    .outerjoin(reveals, sa.and_(reveals.c.round == exchanges.c.round, reveals.c.gateway == exchanges.c.gateway))
    .where(exchanges.c.round == _parameter())
    .order_by(exchanges.c.gateway)
)
SELECT_REVEAL_SQL: Final = SELECT_REVEALS_SQL.where(exchanges.c.gateway == _parameter("gateway"))
DELETE_OLD_EXCHANGES_SQL: Final = [
    sa.delete(table).where(table.c.round < _parameter()) for table in (exchanges, reveals)
]
DELETE_OLD_GATEWAY_EXCHANGES_SQL: Final = [
    statement.where(statement.table.c.gateway == _parameter("gateway")) for statement in DELETE_OLD_EXCHANGES_SQL
]
DELETE_OTHER_SEALS_SQL: Final = sa.delete(seals).where(seals.c.round != _parameter())

INSERT_DEVICE_SQL: Final = sa.insert(devices)
SELECT_DEVICES_SQL: Final = (
    sa.select(devices, rounds.c.version).outerjoin(rounds, rounds.c.number == devices.c.pending).order_by(devices.c.id)
)
SELECT_DEVICES_BY_ID_SQL: Final = SELECT_DEVICES_SQL.where(devices.c.id.in_(_parameter("keys")))
DELETE_DEVICES_SQL: Final = sa.delete(devices).where(devices.c.id.in_(_parameter("keys")))

SELECT_RESPONSE_SQL: Final = sa.select(requests.c.response).where(requests.c.message_id == _parameter())

INSERT_COSTS_SQL: Final = sa.insert(costs)
DELETE_OLD_COSTS_SQL: Final = sa.delete(costs).where(costs.c.round <= _parameter())

INSERT_PUBLISHED_SQL: Final = sa.insert(published)
SELECT_PUBLISHED_SQL: Final = sa.select(published.c.digest).where(published.c.digest == _parameter())
DELETE_PUBLISHED_SQL: Final = sa.delete(published).where(published.c.digest == _parameter())
