"""The owners' commands on the command line: output, exit codes, files, and offline signing."""

from __future__ import annotations

import re
from pathlib import Path

import pytest
from fleetfed_testing.command_line import call, vault

from fleetfed.cli.app import run
from fleetfed.cli.keys import trust as keys_trust
from fleetfed.cloud_coordinator.authority.keys.owners import Owners
from fleetfed.shared.clock import DAY_MS, unix_ms


def test_init_lists_the_keys_to_store_offline(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    code, answer = call(capsys, "keys", "init", "--fleet", "demo", "--keys", tmp_path / "keys", "--targets-keys", "3/4")
    assert code == 0
    assert [Path(each).stem for each in answer["offline_keys"]] == [
        *(f"root-{number}" for number in (1, 2, 3)),
        *(f"targets-{number}" for number in (1, 2, 3, 4)),
    ]
    assert Owners(tmp_path / "keys" / "trust").root.signed.roles["targets"].threshold == 3


@pytest.mark.parametrize("threshold", ["3/2", "0/1", "two", "2/", "9/99"])
def test_init_rejects_an_unsatisfiable_key_threshold(
    tmp_path: Path, threshold: str, capsys: pytest.CaptureFixture[str]
) -> None:
    assert run(["keys", "init", "--fleet", "demo", "--keys", str(tmp_path / "k"), "--root-keys", threshold]) == 2
    assert "2/3" in capsys.readouterr().err
    assert not (tmp_path / "k").exists()


def test_status_reflects_key_renewal_and_rotation(keys: Path, capsys: pytest.CaptureFixture[str]) -> None:
    assert call(capsys, "keys", "renew-metadata", "targets", "--valid-for", "10d", "--keys", keys)[1]["active"]
    code, answer = call(capsys, "keys", "status", "--keys", keys)
    assert (code, answer["soon"]) == (1, True), "ten days are soon"
    assert call(capsys, "keys", "renew-metadata", "targets", "--keys", keys)[1]["active"]
    assert call(capsys, "keys", "renew-metadata", "root", "--keys", keys)[1]["active"]
    code, answer = call(capsys, "keys", "rotate", "root", "--old-key", "root-2", "--keys", keys)
    assert answer["new_keys"].endswith("root-2.3.key")
    code, answer = call(capsys, "keys", "rotate", "timestamp", "--keys", keys)
    assert answer["active"]
    code, answer = call(capsys, "keys", "status", "--keys", keys)
    (root,) = [row for row in answer["roles"] if row["role"] == "root"]
    assert (code, root["version"], root["keys"]) == (0, 4, ["root-1", "root-2.3"])
    # The coordinator's directory has both the old and the new key until the coordinator has received the new root.
    trust = keys / "identities" / "coordinator" / "trust"
    assert sorted(path.name for path in trust.glob("*.key")) == ["snapshot.key", "timestamp.4.key", "timestamp.key"]


def test_invalid_rotate_or_sign_arguments_are_rejected(keys: Path, capsys: pytest.CaptureFixture[str]) -> None:
    code, answer = call(capsys, "keys", "rotate", "targets", "--old-key", "nobody", "--keys", keys)
    assert code == 2
    assert "targets-1" in answer["detail"]
    assert run(["keys", "sign", "--discard", "--export", "x", "--keys", str(keys)]) == 2
    assert run(["keys", "sign", "--export", str(keys / "x"), "--keys", str(keys)]) == 2
    assert "no trust metadata is staged" in capsys.readouterr().err


def test_sign_with_discard_drops_staged_metadata(keys: Path, capsys: pytest.CaptureFixture[str]) -> None:
    vault(keys)
    call(capsys, "keys", "renew-metadata", "targets", "--keys", keys)
    assert call(capsys, "keys", "sign", "--discard", "--keys", keys)[0] == 0
    assert call(capsys, "keys", "status", "--keys", keys)[0] == 0


def test_second_coordinator_is_listed_only_after_owners_sign(keys: Path, capsys: pytest.CaptureFixture[str]) -> None:
    away = vault(keys)
    code, answer = call(capsys, "keys", "issue", "c-2", "--role", "coordinator", "--keys", keys)
    assert (code, answer["missing"][0]["role"]) == (1, "targets")
    assert call(capsys, "keys", "issue", "d-9", "--role", "device", "--site", "north", "--keys", keys)[0] == 0
    code, answer = call(capsys, "keys", "status", "--keys", keys)
    assert code == 1
    code, answer = call(
        capsys, "keys", "sign", "--key", away / "targets-1.key", "--key", away / "targets-3.key", "--keys", keys
    )
    assert answer["active"]
    code, answer = call(capsys, "keys", "status", "--keys", keys)
    listed = [row["keys"] for row in answer["roles"] if row["role"] == "coordinator"]
    assert (code, listed) == (0, [["coordinator"], ["c-2"]])


def test_keys_status_table_shows_every_role(keys: Path, capsys: pytest.CaptureFixture[str]) -> None:
    assert run(["keys", "status", "--keys", str(keys)]) == 0
    out = capsys.readouterr().out
    assert all(
        word in out for word in ("root-1, root-2", "1 of 2", "targets-3", "2 of 3", "coordinator", "Give each key")
    )


def test_publish_with_file_option_writes_the_trust_bundle(
    keys: Path, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    assert call(capsys, "keys", "publish", "--out", tmp_path / "bundle.bin", "--keys", keys)[0] == 0
    assert (tmp_path / "bundle.bin").read_bytes() == Owners(keys / "trust").bundle()
    code, answer = call(capsys, "keys", "publish", "--keys", keys)
    assert (code, answer["error"]) == (2, "config")


def printed(capsys: pytest.CaptureFixture[str], *arguments: object) -> str:
    """Run a `fleetfed keys` command that must succeed; return its standard output."""
    assert run(["keys", *map(str, arguments)]) == 0
    return capsys.readouterr().out


def test_each_step_of_offline_signing_names_the_next(keys: Path, capsys: pytest.CaptureFixture[str]) -> None:
    away, request = vault(keys), keys.parent / "next.json"
    assert run(["keys", "renew-metadata", "targets", "--keys", str(keys)]) == 1
    text = capsys.readouterr().out
    assert "targets needs 2 more of these keys" in text
    assert "Next: fleetfed keys sign" in text
    text = printed(capsys, "sign", "--export", request, "--keys", keys)
    assert "fleetfed keys sign --file next.json" in text
    assert "targets needs 2 more of these keys" in text
    assert run(["keys", "sign", "--file", str(request)]) == 2
    assert "--file needs --key" in capsys.readouterr().err
    for name in ("targets-1.key", "targets-2.key"):
        assert "With this policy:" in printed(capsys, "sign", "--file", request, "--key", away / name)
    assert "Next: fleetfed keys publish" in printed(capsys, "sign", "--import", request, "--keys", keys)
    assert "offline keys are still in" not in printed(capsys, "status", "--keys", keys)


def test_only_a_new_online_key_must_be_copied_to_the_coordinator(
    keys: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    assert "trust/ in the coordinator's identity directory" in printed(capsys, "rotate", "snapshot", "--keys", keys)
    text = printed(capsys, "rotate", "targets", "--old-key", "targets-1", "--keys", keys)
    assert "Fully signed" in text
    assert "identity directory" not in text


def test_publish_needs_a_destination(
    keys: Path, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.delenv("FLEETFED_CONFIG", raising=False)
    code, answer = call(capsys, "keys", "publish", "--keys", keys)
    assert code == 2
    assert "--out FILE" in answer["detail"]


def contents(keys: Path) -> dict[Path, bytes]:
    return {path: path.read_bytes() for path in keys.rglob("*") if path.is_file()}


@pytest.mark.long_cases
@pytest.mark.parametrize(
    "line", ["renew-metadata root", "renew-metadata targets", "rotate root", "policy set minimum_cohort=9"]
)
def test_unsigned_change_stays_staged_after_retry_and_renewal(
    keys: Path, monkeypatch: pytest.MonkeyPatch, line: str
) -> None:
    vault(keys)
    where = "--keys", str(keys)
    assert run(["keys", *line.split(), *where]) == 1
    staged = contents(keys)
    monkeypatch.setattr(keys_trust, "unix_ms", lambda: unix_ms() + 7 * DAY_MS)
    assert run(["keys", *line.split(), *where]) != 0
    assert run(["keys", "renew-metadata", "root" if "root" in line else "targets", *where]) == 1
    assert contents(keys) == staged


def test_a_renewal_replaces_staged_metadata_that_has_expired(keys: Path) -> None:
    owners, now = Owners(keys / "trust"), unix_ms()
    owners.stage_renewal("targets", now=now, days=1)
    assert owners.stage_renewal("targets", now=now + 2 * DAY_MS) == now + 427 * DAY_MS


def test_signing_fails_only_if_it_adds_no_missing_signature(keys: Path) -> None:
    away = vault(keys)
    run(["keys", "renew-metadata", "targets", "--keys", str(keys)])
    sign = "keys", "sign", "--keys", str(keys), "--key"
    assert [run([*sign, f"{away}/{name}.key"]) for name in ("root-1", "targets-1", "targets-2")] == [1, 0, 0]


@pytest.mark.long_cases
@pytest.mark.parametrize(
    "line",
    [
        "keys renew-metadata targets --key missing.key",
        "keys rotate root --key missing.key",
        "keys policy set minimum_cohort=9 --config missing.toml",
        "revoke operator --config missing.toml",
        "revoke operator nobody",
        "keys issue b --role broker --host bücher.example",
        "keys issue d-9 --role device --site north --valid-for 12h",
        "keys renew-metadata --valid-for 3651d",
    ],
)
def test_a_rejected_command_leaves_the_key_directory_unchanged(
    keys: Path, line: str, capsys: pytest.CaptureFixture[str]
) -> None:
    before = contents(keys)
    assert run([*line.split(), "--keys", str(keys)]) == 2
    assert not re.search("No such (command|option)", capsys.readouterr().err)
    assert contents(keys) == before


def test_a_repeated_revocation_of_a_service_still_reports_missing_signatures(
    keys: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    call(capsys, "keys", "issue", "c-2", "--role", "coordinator", "--keys", keys)
    vault(keys)
    assert call(capsys, "revoke", "c-2", "--keys", keys)[1]["missing"]
    assert call(capsys, "revoke", "--keys", keys)[1]["missing"]
