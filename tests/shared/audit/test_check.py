"""Audit logs are verified against certificates, neighboring logs and saved anchors."""

from __future__ import annotations

from pathlib import Path

import pytest
from fleetfed_testing.signed_fleet import T0, SignedFleet

from fleetfed.shared.audit.check import check_anchor, read_logs
from fleetfed.shared.audit.log import LOG_FILE_NAME, AuditEntry, AuditLog, AuditReport, head_of, read_log
from fleetfed.shared.trust.certificates import Role
from fleetfed.shared.trust.identity import Identity

FLEET = SignedFleet()
OLD, NEW = (FLEET.identity(name, Role.COORDINATOR, "_") for name in ("c-old", "c-new"))


def append(directory: Path, *signers: Identity) -> None:
    for number, each in enumerate(signers):
        log = AuditLog(directory, each.key, each.encoded_certificate)
        log.append(AuditEntry(who=each.certificate.id, what="round.start"), now=T0 + number)


def reports(directory: Path, *, since: int = 0) -> list[AuditReport]:
    return list(
        read_logs(
            directory / LOG_FILE_NAME, NEW, since=since, entry_filter=lambda entry: entry.what == "round.start"
        ).values()
    )


def test_log_of_previous_key_is_reported_after_the_current_log(tmp_path: Path) -> None:
    append(tmp_path, OLD, NEW)
    assert [(each.problem, each.entries[0].who) for each in reports(tmp_path)] == [("", "c-new"), ("", "c-old")]


@pytest.mark.parametrize(
    "signer",
    [FLEET.identity("alice", Role.OPERATOR, "_"), SignedFleet().identity("c-old", Role.COORDINATOR, "_")],
    ids=["another role", "another authority"],
)
def test_the_entries_of_an_uncertified_signer_are_not_shown(tmp_path: Path, signer: Identity) -> None:
    append(tmp_path, signer, NEW)
    _, earlier = reports(tmp_path)
    assert "was not certified" in earlier.problem
    assert not earlier.entries


def test_missing_earlier_log_is_reported_only_within_the_checked_period(tmp_path: Path) -> None:
    append(tmp_path, OLD, NEW)
    next(tmp_path.glob("audit-*.jsonl")).unlink()
    assert "is missing" in reports(tmp_path)[0].problem
    assert reports(tmp_path, since=T0 + 2)[0].problem == ""


def test_anchor_detects_log_rollback_on_every_check(tmp_path: Path) -> None:
    path, anchors = tmp_path / LOG_FILE_NAME, tmp_path / "anchors"
    anchors.mkdir()
    append(tmp_path, NEW)
    backup = {each: each.read_bytes() for each in (path, head_of(path))}
    append(tmp_path, NEW)
    assert check_anchor(path, read_log(path), anchors).problem == ""
    for each, data in backup.items():
        each.write_bytes(data)
    assert read_log(path).problem == ""
    for _ in range(2):
        assert "the log had 3" in check_anchor(path, read_log(path), anchors).problem
