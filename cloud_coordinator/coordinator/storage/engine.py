"""Create the SQLAlchemy engine for a database's URL."""

from __future__ import annotations

from functools import partial
from typing import Any

import sqlalchemy as sa

from fleetfed.cloud_coordinator.coordinator.settings.database_url import SCHEMA_PARAMETER, database_file


def make_engine(url: str, **options: Any) -> sa.Engine:
    """Return an engine whose connections use the schema that the URL names. ``options`` are SQLAlchemy's."""
    parsed = sa.make_url(url)
    # SQLAlchemy decodes the path only from version 2.1 on.
    if file := database_file(url):
        parsed = parsed.set(database=str(file))
    engine = sa.create_engine(parsed.difference_update_query([SCHEMA_PARAMETER]), **options)
    if schema := parsed.query.get(SCHEMA_PARAMETER):
        # This must precede all other listeners, which read the schema.
        sa.event.listen(engine, "connect", partial(_use_schema, str(schema)), insert=True)
    return engine


def _use_schema(schema: str, connection: Any, _record: Any) -> None:
    """Select a schema with a statement, because a connection pooler rejects or drops start-up options."""
    with connection.cursor() as cursor:
        cursor.execute("SELECT set_config('search_path', %s, false)", (schema,))
    connection.commit()
