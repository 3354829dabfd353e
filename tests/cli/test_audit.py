"""`fleetfed audit`: what it shows, and how it says that a log was tampered with."""

from __future__ import annotations

import json
from datetime import datetime
from pathlib import Path

import pytest

from fleetfed.cli.app import run
from fleetfed.cli.audit import parse_time
from fleetfed.shared.audit.check import read_logs
from fleetfed.shared.audit.log import BROKEN_EVENT, LOG_FILE_NAME, RESTORE_EVENT, AuditEntry, AuditLog, Head
from fleetfed.shared.trust.identity import Identity
from fleetfed.shared.trust.keys import SigningKey

NOW = round(datetime.fromisoformat("2026-12-23T12:00").timestamp() * 1000)
DAY = 86_400_000


@pytest.fixture
def settings(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]) -> Path:
    """A coordinator whose operators were busy for three days."""
    monkeypatch.chdir(tmp_path)
    assert run(["keys", "init", "--fleet", "demo"]) == 0
    assert run(["coordinator", "init"]) == 0
    capsys.readouterr()
    (tmp_path / "state").mkdir()
    log = AuditLog(tmp_path / "state", Identity.load(Path("keys/identities/coordinator")).key)
    log.append(now=NOW - 9 * DAY)
    log.append(AuditEntry(who="alice", what="round.start", about={"rounds": 5}), now=NOW - 2 * DAY)
    log.append(AuditEntry(who="bob", what="model.rollback", rejected="no_such_version"), now=NOW - DAY)
    log.append(AuditEntry(who="alice", what="fleet.quarantine", about={"id": "d-07"}), now=NOW)
    return tmp_path / "coordinator.toml"


def shown(capsys: pytest.CaptureFixture[str], *arguments: object) -> list[int]:
    assert run(["audit", *map(str, arguments), "--json"]) == 0
    return [entry["number"] for entry in json.loads(capsys.readouterr().out)["entries"]]


def test_audit_entries_are_filtered_by_time_operator_and_text(
    settings: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    assert run(["audit"]) == 0
    table = capsys.readouterr().out
    assert "2026-12-22 12:00:00  bob       model.rollback    rejected: no_such_version" in table
    assert "rounds 5" in table
    assert shown(capsys, settings) == [1, 2, 3, 4]
    assert shown(capsys, "--since", "2026-12-22") == [3, 4]
    assert shown(capsys, "--since", "2026-12-22", "--until", "2026-12-23") == [3]
    assert shown(capsys, "--who", "alice") == [2, 4]
    assert shown(capsys, "--match", "D-07") == [4]
    assert shown(capsys, "--match", "rejected") == [3]


@pytest.mark.parametrize(
    ("text", "time"),
    [
        ("today", "2026-12-23 00:00"),
        ("yesterday", "2026-12-22 00:00"),
        ("Wednesday", "2026-12-23 00:00"),
        ("thursday", "2026-12-17 00:00"),
        ("2w", "2026-12-09 12:00"),
        ("12h", "2026-12-23 00:00"),
        # As the log itself has it.
        ("2026-12-21T09:53:00.123Z", "2026-12-21 09:53:00.123+00:00"),
    ],
)
def test_parse_time_accepts_human_readable_times(text: str, time: str) -> None:
    assert parse_time(text, now=datetime.fromisoformat("2026-12-23T12:00")) == datetime.fromisoformat(time)


def test_invalid_since_value_is_a_usage_error(settings: Path, capsys: pytest.CaptureFixture[str]) -> None:
    assert run(["audit", "--since", "christmas"]) == 2
    assert "expected a day" in capsys.readouterr().err


def test_verify_reports_the_signer_and_the_first_tampered_entry(
    settings: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    path = settings.parent / "state" / LOG_FILE_NAME
    assert run(["audit", "--verify"]) == 0
    assert "4 entries, none changed, removed or cut off; signed by" in capsys.readouterr().out
    path.write_text(path.read_text().replace("bob", "eve"))
    assert run(["audit", "--verify"]) == 1
    assert "entry 3 was changed" in capsys.readouterr().out
    assert run(["audit"]) == 1
    assert "entry 3 was changed" in capsys.readouterr().err
    assert run(["audit", str(path), "--json"]) == 1
    assert json.loads(capsys.readouterr().out)["logs"][0]["problem"] == "entry 3 was changed"


def test_missing_audit_log_or_config_is_reported(settings: Path, capsys: pytest.CaptureFixture[str]) -> None:
    for path in (settings.parent / "state").glob("audit.*"):
        path.unlink()
    assert run(["audit"]) == 1
    assert "the log was deleted" in capsys.readouterr().err
    settings.unlink()
    settings.with_name("operator.toml").unlink()
    assert run(["audit"]) == 2
    assert "Specify a configuration file" in capsys.readouterr().err


def log_of(directory: Path, member: str = "coordinator") -> AuditLog:
    identity = Identity.load(Path("keys/identities") / member)
    directory.mkdir(exist_ok=True)
    return AuditLog(directory, identity.key, identity.encoded_certificate)


def test_recorded_log_break_fails_audit_unless_since_is_later(
    settings: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    log, head = log_of(Path("state")), Path("state/audit.head").read_bytes()
    log.append(AuditEntry(who="mallory", what="round.start"), now=NOW + 1)
    Path("state/audit.head").write_bytes(head)
    log.append(AuditEntry(who="alice", what="round.pause"), now=NOW + 2)
    assert run(["audit", "--verify"]) == 1
    assert "entries were removed" in capsys.readouterr().out
    assert run(["audit", "--since", "2026-12-24"]) == 0


def test_saved_anchor_detects_an_unrecorded_truncation(settings: Path, capsys: pytest.CaptureFixture[str]) -> None:
    check, head = ["audit", "--verify", "--anchors", "anchors"], Path("state/audit.head").read_bytes()
    assert run(check) == 0
    log_of(Path("state")).append(AuditEntry(who="mallory", what="round.start"), now=NOW + 1)
    assert run(check) == 0
    Path("state/audit.head").write_bytes(head)
    assert (run(check), run(check)) == (1, 1)
    assert "the log had 5" in capsys.readouterr().out
    next(Path("anchors").iterdir()).write_bytes(b"junk")
    assert run(check)
    assert "move it away so that a new one can be saved" in " ".join(capsys.readouterr().err.split())


@pytest.mark.long_cases
@pytest.mark.parametrize("in_place", [False, True])
@pytest.mark.parametrize("signer", ["nobody", "operator", "coordinator's certificate"])
def test_log_signed_by_another_key_is_rejected(
    settings: Path, capsys: pytest.CaptureFixture[str], signer: str, in_place: bool
) -> None:
    forged = log_of(Path("forged"), "operator")
    if signer != "operator":
        stolen = Identity.load(Path("keys/identities/coordinator")).encoded_certificate
        forged = AuditLog(Path("forged"), SigningKey.generate(), b"" if signer == "nobody" else stolen)
    forged.append(AuditEntry(who="framed", what="round.start"), now=NOW)
    for suffix in (".jsonl", ".head"):
        Path(f"forged/audit{suffix}").replace(f"state/audit{'' if in_place else '-1'}{suffix}")
    log_of(Path("state")).append(now=NOW + 1)
    assert run(["audit"]) == 1
    assert "framed" not in capsys.readouterr().out


def test_log_of_an_earlier_key_is_accepted_unless_truncated_or_missing(
    settings: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    log = log_of(Path("state"))
    log.append(AuditEntry(who="alice", what="round.pause"), now=NOW + 1)
    head = log.anchor
    log.append(AuditEntry(who="mallory", what="round.start"), now=NOW + 2)
    assert run(["keys", "issue", "second", "--role", "coordinator"]) == 0
    settings.write_text(settings.read_text().replace("identities/coordinator", "identities/second"))
    log_of(Path("state"), "second").append(now=NOW + 3)
    capsys.readouterr()
    assert shown(capsys, "--who", "mallory") == [6]
    Path(f"state/audit-{NOW + 3}.head").write_bytes(head)
    assert run(["audit", "--verify"]) == 1
    assert "replaced or truncated" in capsys.readouterr().out
    Path(f"state/audit-{NOW + 3}.jsonl").unlink()
    assert run(["audit", "--verify"]) == 1
    assert "is missing" in capsys.readouterr().out


@pytest.mark.parametrize("restart", [False, True])
def test_forged_key_rotation_does_not_hide_a_truncation(settings: Path, restart: bool) -> None:
    log = log_of(Path("state"))
    log.append(now=NOW)
    old = log.anchor
    log.append(AuditEntry(who="mallory", what="round.start"), now=NOW + 1)
    stranger = AuditLog(Path("state"), SigningKey.generate())
    stranger._sign(Head.decode(old, "old"))
    (log_of(Path("state")) if restart else log).append(now=NOW + 2)
    Path(f"state/audit-{NOW + 2}.head").write_bytes(old)
    assert run(["audit"]) == 1


def test_rejected_command_is_not_mistaken_for_a_system_entry(settings: Path) -> None:
    log = log_of(Path("state"))
    log.append(AuditEntry(who="fleetfed", what=BROKEN_EVENT, rejected="unknown_command"), now=NOW)
    assert run(["audit"]) == 0
    old = log.anchor
    log.append(AuditEntry(who="mallory", what="round.start"), now=NOW + 1)
    Path("state/audit.head").write_bytes(old)
    restarted = log_of(Path("state"))
    restarted.append(AuditEntry(who="mallory", what=RESTORE_EVENT, rejected="unknown_command"), now=NOW + 2)
    restarted.append(now=NOW + 3, anchor=log.anchor)
    assert run(["audit"]) == 1


@pytest.mark.parametrize(("signer", "believed"), [("coordinator", True), ("operator", False)])
def test_operator_accepts_only_logs_signed_by_a_coordinator(settings: Path, signer: str, believed: bool) -> None:
    log_of(Path("copy"), signer).append(now=NOW)
    reader = Identity.load(Path("keys/identities/operator"))
    (report,) = read_logs(Path("copy") / LOG_FILE_NAME, reader, since=0, entry_filter=lambda _: True).values()
    assert (not report.problem, bool(report.entries)) == (believed, believed)


def test_json_of_a_trimmed_log_counts_the_deleted_entries(settings: Path, capsys: pytest.CaptureFixture[str]) -> None:
    AuditLog(settings.parent / "state", Identity.load(Path("keys/identities/coordinator")).key, keep=1).append(now=NOW)
    assert run(["audit", "--json"]) == 0
    report = json.loads(capsys.readouterr().out)
    (log,) = report["logs"]
    assert log["trimmed"] == log["entries"] - len(report["entries"]) == 3
