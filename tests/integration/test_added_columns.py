"""Covers added columns and tables in the registry, the journal and the example store, in both directions."""

from __future__ import annotations

import re
import sqlite3
from collections.abc import Iterator
from contextlib import closing, contextmanager
from pathlib import Path
from types import ModuleType
from typing import Any

import numpy as np
import pytest
from fleetfed_testing.gateway_harness import GatewayHarness
from fleetfed_testing.signed_fleet import SignedFleet

from fleetfed.cloud_coordinator.authority.enrollment import store as registry
from fleetfed.device import Examples
from fleetfed.gateway.storage import journal
from fleetfed.shared.data.config import DataConfig
from fleetfed.shared.data.dataset import load
from fleetfed.shared.data.formats import example_store as examples
from fleetfed.shared.trust.policy import UNRESTRICTED_POLICY


@contextmanager
def next_version(module: ModuleType, name: str, file: Path) -> Iterator[None]:
    """Give each table of a schema another first column, and add a table. The block must add them to the file."""
    schema = re.sub(r"(CREATE TABLE [\w ]+\()", r"\1added INTEGER, ", getattr(module, name))
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(module, name, f"{schema} CREATE TABLE later (added INTEGER);")
        yield
    with closing(sqlite3.connect(file)) as database:
        tables = database.execute("SELECT name FROM sqlite_master WHERE type = 'table' AND name NOT GLOB 'sqlite_*'")
        for table in {"later", *(name for (name,) in tables)}:
            database.execute(f"SELECT added FROM {table}")


async def test_gateway_keeps_its_open_round_through_an_upgrade_and_a_rollback(tmp_path: Path) -> None:
    gateway = GatewayHarness(SignedFleet(policy=UNRESTRICTED_POLICY), tmp_path)
    await gateway.start()
    for device in ("d-1", "d-2", "d-3", "d-4"):
        gateway.present(device)
    plan, plan_hash = gateway.open_round()

    async def restart_and_accept(device: str) -> None:
        await gateway.close()
        await gateway.start()
        gateway.update(device, gateway.fleet.update(device, plan, plan_hash))
        await gateway.quiet()

    await restart_and_accept("d-1")
    with next_version(journal, "_SCHEMA_SQL", tmp_path / "journal.db"):
        await restart_and_accept("d-2")
    await restart_and_accept("d-3")
    record = gateway.journal.load().record
    await gateway.close()
    assert record is not None
    assert record.accepted.keys() == {"d-1", "d-2", "d-3"}


def test_registry_keeps_its_devices_through_an_upgrade_and_a_rollback(tmp_path: Path) -> None:
    path = tmp_path / "enroll.sqlite"

    def enroll(name: str) -> list[str]:
        keys: dict[str, Any] = {
            "public_key": name.encode(),
            "tls_key": name.encode(),
            "admission": b"",
            "hardware": b"",
        }
        with closing(registry.EnrollmentStore(path)) as store:
            store.add(registry.Device(id=name, owner="", site="north", serial=1, spent_rounds=0, enrolled=1, **keys))
            return [device.id for device in store.devices()]

    enroll("d-1")
    with next_version(registry, "_SCHEMA_SQL", path):
        assert enroll("d-2") == ["d-1", "d-2"]
    assert enroll("d-3") == ["d-1", "d-2", "d-3"]


def test_example_store_keeps_its_examples_through_an_upgrade_and_a_rollback(tmp_path: Path) -> None:
    def add(label: int) -> list[int]:
        Examples(tmp_path).add(np.zeros(2), label)
        return list(load(DataConfig(path=tmp_path)).y)

    add(0)
    with next_version(examples, "SCHEMA_SQL", tmp_path / examples.DATABASE_FILE_NAME):
        assert add(1) == [0, 1]
    assert add(2) == [0, 1, 2]
