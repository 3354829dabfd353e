"""The SQL statements of every round or status. They are built once, because that takes longer than running them.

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


DOCUMENT: Final = sa.select(documents.c.value).where(documents.c.name == _parameter())
UPDATE_DOCUMENT: Final = sa.update(documents).where(documents.c.name == _parameter())

ADD_VERSION: Final = sa.insert(versions)
UPDATE_VERSION: Final = sa.update(versions).where(versions.c.version == _parameter())
VERSION_WITH_FILE: Final = sa.select(versions.c.version).where(versions.c.sha256 == _parameter()).limit(1)
ORIGIN: Final = (
    sa.select(versions.c.version, versions.c.source)
    .where(versions.c.origin != Origin.ROUND.value, versions.c.version <= _parameter())
    .order_by(versions.c.version.desc())
    .limit(1)
)

ADD_ROUND: Final = sa.insert(rounds)
UPDATE_ROUND: Final = sa.update(rounds).where(rounds.c.number == _parameter())
ROUND: Final = sa.select(rounds).where(rounds.c.number == _parameter())
ROUNDS: Final = sa.select(rounds).order_by(rounds.c.number.desc()).limit(sa.bindparam("limit", type_=sa.Integer))

ADD_EXCHANGE: Final = sa.insert(exchanges)
EXCHANGE: Final = sa.select(exchanges).where(
    exchanges.c.round == _parameter(), exchanges.c.gateway == _parameter("gateway")
)
ADD_REVEAL: Final = sa.insert(reveals)
UPDATE_REVEALS: Final = sa.update(reveals).where(reveals.c.round == _parameter())
REVEALS: Final = (
    sa.select(
        exchanges.c.gateway,
        reveals.c.reveal_header,
        reveals.c.receipt,
        sa.func.coalesce(reveals.c.failed, "").label("failed"),
    )
    .outerjoin(reveals, sa.and_(reveals.c.round == exchanges.c.round, reveals.c.gateway == exchanges.c.gateway))
    .where(exchanges.c.round == _parameter())
    .order_by(exchanges.c.gateway)
)
REVEAL: Final = REVEALS.where(exchanges.c.gateway == _parameter("gateway"))
FORGET_EXCHANGES: Final = [sa.delete(each).where(each.c.round < _parameter()) for each in (exchanges, reveals)]
FORGET_EXCHANGES_WITH: Final = [each.where(each.table.c.gateway == _parameter("gateway")) for each in FORGET_EXCHANGES]
DROP_SEALS: Final = sa.delete(seals).where(seals.c.round != _parameter())

ADD_DEVICE: Final = sa.insert(devices)
DEVICES: Final = (
    sa.select(devices, rounds.c.version).outerjoin(rounds, rounds.c.number == devices.c.pending).order_by(devices.c.id)
)
SOME_DEVICES: Final = DEVICES.where(devices.c.id.in_(_parameter("keys")))
DROP_DEVICES: Final = sa.delete(devices).where(devices.c.id.in_(_parameter("keys")))

RESPONSE: Final = sa.select(requests.c.response).where(requests.c.message_id == _parameter())

ADD_COSTS: Final = sa.insert(costs)
FORGET_COSTS: Final = sa.delete(costs).where(costs.c.round <= _parameter())

ADD_PUBLISHED: Final = sa.insert(published)
PUBLISHED: Final = sa.select(published.c.digest).where(published.c.digest == _parameter())
DROP_PUBLISHED: Final = sa.delete(published).where(published.c.digest == _parameter())
