"""The audit log: every entry is durable, and no change of a written log goes unnoticed."""

from __future__ import annotations

import asyncio
import json
import os
import subprocess
import sys
from pathlib import Path
from unittest.mock import AsyncMock

import pytest
from hypothesis import assume, given
from hypothesis import strategies as st

from fleetfed.shared.audit import log as audit
from fleetfed.shared.audit.log import (
    BROKEN_EVENT,
    LOG_FILE_NAME,
    MAX_LINE_BYTES,
    RESTORE_EVENT,
    AuditEntry,
    AuditLog,
    head_of,
    read_log,
)
from fleetfed.shared.errors import ConfigError, RemoteProtocolError, StorageError
from fleetfed.shared.trust.keys import SigningKey

KEY = SigningKey.from_seed(b"k" * 32)
NOW = 1_766_310_780_123


def written(directory: Path, count: int = 3) -> Path:
    """A log with so many entries, the first of which says that it begins."""
    directory.mkdir(exist_ok=True)
    log = AuditLog(directory, KEY)
    log.append(now=NOW)
    for number in range(1, count):
        log.append(AuditEntry(who="alice", what="round.start", about={"rounds": number}), now=NOW + number)
    return directory / LOG_FILE_NAME


def problem(path: Path) -> str:
    return read_log(path, key=KEY.public).problem


def test_audit_entries_round_trip_and_can_be_filtered(tmp_path: Path) -> None:
    path = written(tmp_path)
    AuditLog(tmp_path, KEY).append(AuditEntry(who="bob", what="model.publish", rejected="no_round"), now=NOW + 9)
    report = read_log(path, key=KEY.public)
    assert (report.problem, report.count, report.key) == ("", 4, KEY.public.hex())
    assert report.entries[1] == AuditEntry(number=2, at=NOW + 1, who="alice", what="round.start", about={"rounds": 1})
    assert report.entries[3].rejected == "no_round"
    assert read_log(path, entry_filter=lambda entry: entry.who == "bob").entries == report.entries[3:]


def test_each_line_is_plain_json(tmp_path: Path) -> None:
    second = json.loads(written(tmp_path).read_text().splitlines()[1])
    assert second.pop("hash")
    assert second == {
        "entry": 2,
        "at": "2025-12-21T09:53:00.124Z",
        "who": "alice",
        "what": "round.start",
        "about": {"rounds": 1},
    }


def test_audit_entries_are_size_limited_and_redact_binary_values(tmp_path: Path) -> None:
    about = {"bundle": b"secret", "text": '"\\\n\x1b\U0001f600' * 1000, "table": {b"key": b"secret"}}
    AuditLog(tmp_path, KEY).append(
        AuditEntry(who="\U0001f600" * 999, what="\x00" * 999, rejected="\x00" * 999, about=about), now=NOW
    )
    AuditLog(tmp_path, KEY).append(AuditEntry(who="a", what="b", about={"bundle": b"secret"}), now=NOW)
    text = (tmp_path / LOG_FILE_NAME).read_bytes()
    assert max(map(len, text.splitlines(keepends=True))) <= MAX_LINE_BYTES
    assert b"secret" not in text
    assert b"6 bytes" in text
    assert problem(tmp_path / LOG_FILE_NAME) == ""


# --- Tampering --------------------------------------------------------------------------------------------------------


@given(st.data())
@pytest.mark.long
def test_changed_removed_swapped_or_inserted_log_line_is_detected(
    tmp_path_factory: pytest.TempPathFactory, data: st.DataObject
) -> None:
    path = written(tmp_path_factory.mktemp("log"), 5)
    lines = path.read_bytes().splitlines(keepends=True)
    at = data.draw(st.integers(0, 4), label="line")
    match data.draw(st.sampled_from(["change", "remove", "swap", "insert", "cut"]), label="tampering"):
        case "change":
            place = data.draw(st.integers(0, len(lines[at]) - 1))
            byte = data.draw(st.integers(0, 255))
            assume(lines[at][place] != byte)
            lines[at] = lines[at][:place] + bytes([byte]) + lines[at][place + 1 :]
        case "remove":
            del lines[at]
        case "swap":
            other = data.draw(st.integers(0, 4).filter(lambda other: other != at))
            lines[at], lines[other] = lines[other], lines[at]
            at = min(at, other)
        case "insert":
            lines.insert(at, lines[data.draw(st.integers(0, 4).filter(lambda other: other != at))])
        case "cut":
            del lines[at:]
    path.write_bytes(b"".join(lines))
    assert problem(path).startswith(f"entry {at + 1} ")


@pytest.mark.long
@given(st.data())
def test_log_truncation_at_any_offset_is_detected(
    tmp_path_factory: pytest.TempPathFactory, data: st.DataObject
) -> None:
    path = written(tmp_path_factory.mktemp("log"))
    text = path.read_bytes()
    size = data.draw(st.integers(0, len(text) - 1))
    os.truncate(path, size)
    whole = text[:size].count(b"\n")
    assert problem(path).startswith(f"entry {whole + 1} ")


def test_rewritten_log_with_valid_hashes_fails_the_signed_head_check(tmp_path: Path) -> None:
    path = written(tmp_path / "real")
    forged = AuditLog(tmp_path, SigningKey.generate())
    for _ in range(2):
        forged.append(AuditEntry(who="bob", what="round.start", about={"rounds": 0}), now=NOW)
    path.write_bytes((tmp_path / LOG_FILE_NAME).read_bytes())
    assert "does not match the signed head" in problem(path)
    head_of(path).write_bytes(head_of(tmp_path / LOG_FILE_NAME).read_bytes())
    assert "signed with a different key" in problem(path)
    assert read_log(path).key != KEY.public.hex()


@pytest.mark.parametrize("head", [b"", b"{}", b"[" * 99_999, b'{"entries": 3}'])
def test_corrupt_head_is_reported_and_entries_are_still_returned(tmp_path: Path, head: bytes) -> None:
    path = written(tmp_path)
    head_of(path).write_bytes(head)
    report = read_log(path)
    assert "audit.head is corrupt" in report.problem
    assert "compare the log with a backup" in report.problem
    assert len(report.entries) == 3


def test_truncated_log_with_forged_head_fails_the_signature_check(tmp_path: Path) -> None:
    path = written(tmp_path)
    lines = path.read_bytes().splitlines(keepends=True)
    path.write_bytes(b"".join(lines[:2]))
    head = json.loads(head_of(path).read_bytes())
    head |= {"entries": 2, "size": path.stat().st_size, "hash": json.loads(lines[1])["hash"]}
    head_of(path).write_text(json.dumps(head))
    assert "signature" in problem(path)


def test_missing_head_and_deleted_log_are_reported(tmp_path: Path) -> None:
    path = written(tmp_path)
    head_of(path).unlink()
    assert "is missing" in problem(path)
    path.unlink()
    assert "the log was deleted" in problem(path)
    with pytest.raises(ConfigError):
        read_log(tmp_path)


def test_deleted_log_restarts_with_a_timestamped_begin_entry(tmp_path: Path) -> None:
    path = written(tmp_path)
    path.unlink()
    head_of(path).unlink()
    AuditLog(tmp_path, KEY).append(now=NOW + 9)
    AuditLog(tmp_path, KEY).append(now=NOW + 10)
    assert read_log(path).entries == (AuditEntry(who="fleetfed", what="log.begin", number=1, at=NOW + 9),)


# --- Crashes and repairs ----------------------------------------------------------------------------------------------


def test_partial_entry_after_crash_is_removed_and_the_repair_is_logged(tmp_path: Path) -> None:
    path = written(tmp_path)
    with path.open("ab") as file:
        file.write(b'{"entry":4,"at":"20')
    assert (problem(path), read_log(path).count) == ("", 3)
    AuditLog(tmp_path, KEY).append(AuditEntry(who="alice", what="kept"), now=NOW)
    repair, kept = read_log(path).entries[3:]
    assert (repair.what, repair.about) == ("log.repair", {"bytes": 19})
    assert kept.what == "kept"
    assert problem(path) == ""


_WRITER = """
from itertools import count
from pathlib import Path
from fleetfed.shared.audit.log import AuditEntry, AuditLog
from fleetfed.shared.trust.keys import SigningKey
log = AuditLog(Path.cwd(), SigningKey.from_seed(b"k" * 32))
for number in count(1):
    log.append(AuditEntry(who="alice", what="round.start", about={"text": "x" * 1000}), now=number)
    print(number, flush=True)
"""


@pytest.mark.parametrize("confirmed", range(1, 6))
@pytest.mark.long
def test_every_confirmed_entry_survives_kill_9(tmp_path: Path, confirmed: int) -> None:
    with subprocess.Popen([sys.executable, "-c", _WRITER], cwd=tmp_path, stdout=subprocess.PIPE) as process:
        assert process.stdout is not None
        for _ in range(confirmed):
            process.stdout.readline()
        process.kill()
    AuditLog(tmp_path, KEY).append(AuditEntry(who="alice", what="after"), now=NOW)
    report = read_log(tmp_path / LOG_FILE_NAME, key=KEY.public)
    assert report.problem == ""
    assert sum(entry.what == "round.start" for entry in report.entries) >= confirmed


def test_a_new_key_begins_a_new_log_and_keeps_the_old_one(tmp_path: Path) -> None:
    written(tmp_path)
    new = SigningKey.generate()
    AuditLog(tmp_path, new).append(AuditEntry(who="alice", what="round.pause"), now=NOW)
    report = read_log(tmp_path / LOG_FILE_NAME, key=new.public)
    assert report.problem == ""
    assert [entry.what for entry in report.entries] == ["log.begin", "round.pause"]
    old = tmp_path / str(report.entries[0].about["before"])
    assert read_log(old, key=KEY.public).count == 3
    assert problem(old) == ""


def test_truncated_log_is_archived_as_evidence(tmp_path: Path) -> None:
    path = written(tmp_path)
    os.truncate(path, 10)
    AuditLog(tmp_path, KEY).append(AuditEntry(who="alice", what="round.pause"), now=NOW)
    assert "truncated" in str(read_log(path).entries[1].about["why"])
    assert problem(tmp_path / f"audit-{NOW}.jsonl") != ""


def test_append_on_full_disk_fails_and_next_append_repairs_the_log(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    path = written(tmp_path)
    with monkeypatch.context() as patched:

        def full(_: int) -> None:
            raise OSError(28, "No space left on device")

        patched.setattr(os, "fsync", full)
        with pytest.raises(StorageError, match="No space left"):
            AuditLog(tmp_path, KEY).append(AuditEntry(who="alice", what="lost"), now=NOW)
    AuditLog(tmp_path, KEY).append(AuditEntry(who="alice", what="kept"), now=NOW)
    assert problem(path) == ""
    assert [entry.what for entry in read_log(path).entries[3:]] == ["log.repair", "kept"]


def test_transient_head_read_error_does_not_start_a_new_log(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    path = written(tmp_path)

    def busy(_: Path) -> bytes:
        raise OSError(24, "Too many open files")

    with monkeypatch.context() as patched:
        patched.setattr(Path, "read_bytes", busy)
        with pytest.raises(StorageError, match="Too many open files"):
            AuditLog(tmp_path, KEY).append(AuditEntry(who="alice", what="lost"), now=NOW)
    assert (problem(path), read_log(path).count) == ("", 3)


@pytest.mark.skipif(os.geteuid() != 0, reason="only root writes in another user's directory")
def test_log_created_by_root_is_owned_by_the_directory_owner(tmp_path: Path) -> None:
    os.chown(tmp_path, 1234, 1234)
    assert written(tmp_path).stat().st_uid == 1234


# --- Anchors ----------------------------------------------------------------------------------------------------------


def deed(log: AuditLog, who: str = "mallory", *, what: str = "round.start", now: int = NOW + 10) -> None:
    log.append(AuditEntry(who=who, what=what), now=now)


@pytest.mark.parametrize("restart", [False, True])
@pytest.mark.parametrize("attack", ["old head", "old head and log", "no files", "other entries"])
def test_log_rollback_is_detected_by_the_anchor(tmp_path: Path, attack: str, restart: bool) -> None:
    path = written(tmp_path)
    old = {each: each.read_bytes() for each in (head_of(path), path)}
    log = AuditLog(tmp_path, KEY)
    deed(log)
    for each in [head_of(path)] if attack == "old head" else old:
        each.unlink() if attack == "no files" else each.write_bytes(old[each])
    if attack == "other entries":
        # Another process, which has no anchor, makes the log longer than it was.
        for _ in range(3):
            deed(AuditLog(tmp_path, KEY), "alice")
    checking = AuditLog(tmp_path, KEY) if restart else log
    checking.append(now=NOW + 20, anchor=log.anchor)
    checking.append(now=NOW + 30)
    (broken,) = (entry for entry in read_log(path).entries if entry.what == BROKEN_EVENT)
    assert "the log had 4" in str(broken.about["why"])


def test_log_growth_restore_and_foreign_anchor_are_not_reported_as_tampering(tmp_path: Path) -> None:
    path = written(tmp_path / "state")
    backup = {each: each.read_bytes() for each in (head_of(path), path)}
    log, stranger = AuditLog(path.parent, KEY), AuditLog(tmp_path, SigningKey.generate())
    for each_log in (log, stranger, AuditLog(path.parent, KEY)):
        deed(each_log)
    log.append(now=NOW + 20, anchor=log.anchor)
    for anchor, reason in ((stranger.anchor, "a different key"), (b"junk", "corrupt")):
        with pytest.raises(RemoteProtocolError, match=reason):
            log.append(now=NOW + 20, anchor=anchor)
    assert read_log(path).count == 5
    for each, data in backup.items():
        each.write_bytes(data)
    restored = AuditLog(path.parent, KEY)
    deed(restored, what=RESTORE_EVENT, now=NOW + 30)
    restored.append(now=NOW + 40, anchor=log.anchor)
    assert read_log(path).count == 4

    # That restore is no excuse for a later cut.
    before = head_of(path).read_bytes()
    deed(restored, now=NOW + 50)
    head_of(path).write_bytes(before)
    restored.append(now=NOW + 60)
    assert read_log(path).entries[-1].what == BROKEN_EVENT


async def test_failed_audit_log_check_is_logged_and_retried(
    monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setattr(audit, "_CHECK_INTERVAL_SECONDS", 0)
    with pytest.raises(asyncio.CancelledError):
        await audit.watch_log(AsyncMock(side_effect=[StorageError("disk full"), None, asyncio.CancelledError]))
    assert caplog.messages == ["cannot check the audit log: disk full"]


# --- Retention --------------------------------------------------------------------------------------------------------

ENTRY = AuditEntry(who="alice", what="round.start")


def test_log_with_retention_stays_bounded_and_verifiable_across_restarts(tmp_path: Path) -> None:
    AuditLog(tmp_path, SigningKey.generate()).append(ENTRY, now=NOW)
    anchor = b""
    for number in range(30):
        log = AuditLog(tmp_path, KEY, keep=4)
        log.append(ENTRY, now=NOW, anchor=anchor)
        anchor, report = log.anchor, read_log(tmp_path / LOG_FILE_NAME, key=KEY.public)
        assert not report.problem
        assert min(number, 4) <= len(report.entries) == report.count - report.trimmed <= 8
        assert BROKEN_EVENT not in [each.what for each in report.maintenance_entries]
    assert audit.signed_part(tmp_path / LOG_FILE_NAME) == {path: path.read_bytes() for path in log.files()}


def test_removing_old_entries_without_the_key_is_detected(tmp_path: Path) -> None:
    path = written(tmp_path, 9)
    first, *rest = path.read_bytes().splitlines(keepends=True)
    path.write_bytes(audit.Trimmed(1, len(first), json.loads(first)["hash"]).line() + b"".join(rest))
    assert "not by the service" in problem(path)


@pytest.mark.parametrize("forged", [b"", audit.Trimmed(1, 900).line()], ids=["entry", "first line"])
def test_retention_keeps_a_log_that_was_tampered_with(tmp_path: Path, forged: bytes) -> None:
    path = written(tmp_path, 9)
    changed = forged + path.read_bytes().replace(b"alice", b"carol", 1)
    path.write_bytes(changed)
    AuditLog(tmp_path, KEY, keep=4).append(now=NOW)
    assert read_log(path).entries[-1].what == BROKEN_EVENT
    assert (tmp_path / f"audit-{NOW}.jsonl").read_bytes() == changed


def test_crash_between_announcing_and_trimming_leaves_a_valid_log(tmp_path: Path) -> None:
    path = written(tmp_path, 9)
    whole = path.read_bytes()
    AuditLog(tmp_path, KEY, keep=4).append(now=NOW)
    path.write_bytes(whole + path.read_bytes().splitlines(keepends=True)[-1])
    assert not problem(path)
    AuditLog(tmp_path, KEY, keep=4).append(now=NOW)
    assert (problem(path), read_log(path).trimmed) == ("", 6)
