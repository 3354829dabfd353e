"""Two machines continue one audit log through the database."""

from __future__ import annotations

from pathlib import Path

import pytest
from fleetfed_testing.signed_fleet import SignedFleet

from fleetfed.cloud_coordinator.coordinator.storage.shared_log import TRUST_FILE, open_audit_log
from fleetfed.cloud_coordinator.coordinator.storage.store import CoordinatorStore
from fleetfed.shared.audit.check import read_logs
from fleetfed.shared.audit.log import LOG_FILE_NAME, AuditEntry
from fleetfed.shared.trust.certificates import Role
from fleetfed.shared.trust.identity import Identity

pytestmark = pytest.mark.parametrize("url", ["postgresql"], indirect=True)

FLEET = SignedFleet()
OLD, NEW = (FLEET.identity(name, Role.COORDINATOR, "_") for name in ("old", "new"))


def write(
    state: Path, store: CoordinatorStore, *names: str, identity: Identity = OLD, keep: int | None = None
) -> list[str]:
    """Start on a machine and log commands; return all commands of its verified logs."""
    state.mkdir(exist_ok=True)
    log = open_audit_log(state, identity, store, keep=keep)
    log.append(now=1)
    for name in names:
        log.append(AuditEntry(who="alice", what=name), now=2)
    reports = read_logs(
        state / LOG_FILE_NAME, identity, since=0, entry_filter=lambda entry: entry.who == "alice"
    ).values()
    assert not any(report.problem for report in reports)
    return sorted(entry.what for report in reports for entry in report.entries)


@pytest.mark.long
def test_audit_log_and_trust_metadata_carry_over_on_failover(tmp_path: Path, store: CoordinatorStore) -> None:
    assert write(tmp_path / "a", store, "1", "2") == ["1", "2"]
    assert write(tmp_path / "b", store, "3", identity=NEW) == ["1", "2", "3"]
    log = open_audit_log(tmp_path / "b", NEW, store)
    for policy in (b"old policy", b"new policy"):
        (tmp_path / "b" / TRUST_FILE).write_bytes(policy)
        log.append(now=3)
    assert write(tmp_path / "a", store, "4", identity=NEW) == ["1", "2", "3", "4"]
    assert (tmp_path / "a" / TRUST_FILE).read_bytes() == b"new policy"


@pytest.mark.long
def test_rolled_back_entry_is_replaced_by_the_other_machines_log(tmp_path: Path, store: CoordinatorStore) -> None:
    write(tmp_path / "a", store, "1")
    with pytest.raises(KeyError), store.transaction():  # noqa: PT012
        write(tmp_path / "a", store, "undone")
        raise KeyError
    write(tmp_path / "b", store, "2")
    assert write(tmp_path / "a", store) == ["1", "2"]
    assert "undone" in (tmp_path / "a" / f"{LOG_FILE_NAME}.replaced").read_text()


@pytest.mark.long
def test_a_database_from_an_older_dump_does_not_shorten_the_log(tmp_path: Path, store: CoordinatorStore) -> None:
    write(tmp_path / "a", store, "1")
    dump = store.files()
    write(tmp_path / "a", store, "2")
    for name, content in dump.items():
        store.put_file(name, content)
    assert write(tmp_path / "a", store) == write(tmp_path / "b", store) == ["1", "2"]


def test_retention_limits_the_databases_copy_and_every_machine(tmp_path: Path, store: CoordinatorStore) -> None:
    write(tmp_path / "a", store, "0")
    write(tmp_path / "a", store, "1", identity=NEW)
    assert write(tmp_path / "b", store, *"234567", identity=NEW, keep=3) == [*"4567"]
    assert write(tmp_path / "a", store, identity=NEW) == [*"4567"]
    assert store.files() == {path.name: path.read_bytes() for path in (tmp_path / "a").iterdir()}
