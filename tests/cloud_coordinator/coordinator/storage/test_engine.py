"""A named task has the same schema with and without a connection pooler."""

from __future__ import annotations

from contextlib import closing
from pathlib import Path

import pytest
from fleetfed_testing.postgresql import PostgreSQL

from fleetfed.cloud_coordinator.coordinator.config import CoordinatorConfig, StorageConfig
from fleetfed.cloud_coordinator.coordinator.storage.store import CoordinatorStore, has_tables
from fleetfed.shared.errors import StorageError
from fleetfed.shared.mqtt.config import Endpoint
from fleetfed.shared.system.blobstore import BlobStore


@pytest.mark.slow
@pytest.mark.parametrize("settings", ["", "ignore_startup_parameters = options"])
def test_named_task_keeps_its_tables_and_its_lock_behind_pgbouncer(tmp_path: Path, settings: str) -> None:
    blobs = BlobStore(tmp_path / "blobs")
    with closing(PostgreSQL()) as server, server.pooled(direct := server.new_database(), settings) as pooled:
        broker, storage = Endpoint(host="localhost"), StorageConfig(database=pooled)
        config = CoordinatorConfig(identity=tmp_path, state=tmp_path, broker=broker, storage=storage)
        url = config.for_task("door-camera").database_url
        with closing(CoordinatorStore(pooled, blobs)) as default:
            assert not has_tables(url)
            with closing(CoordinatorStore(url, blobs)) as named:
                named.put_document("mark", b"named")
                assert default.document("mark") is None
                # Version 0.4.0 selects the schema like this.
                with pytest.raises(StorageError, match="another coordinator"):
                    CoordinatorStore(f"{direct}&options=-csearch_path%3Dfleetfed_task_door-camera", blobs)
            assert has_tables(url)
