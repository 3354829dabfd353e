"""`fleetfed keys` on the command line: output, exit codes, files."""

from __future__ import annotations

import functools
from pathlib import Path

import pytest
from fleetfed_testing.command_line import call

from fleetfed.cli.app import run
from fleetfed.cloud_coordinator.authority.keys.keyring import Keyring
from fleetfed.sdk.client import trust_exchange
from fleetfed.sdk.client.control import ControlClient
from fleetfed.shared.trust.certificates import Role
from fleetfed.shared.trust.identity import Identity


def test_init_creates_coordinator_and_operator_identities(keys: Path) -> None:
    for name, role in (("coordinator", Role.COORDINATOR), ("operator", Role.OPERATOR)):
        assert Identity.load(keys / "identities" / name, role=role).certificate.fleet == "demo"


def test_second_init_fails_with_a_config_error(keys: Path, capsys: pytest.CaptureFixture[str]) -> None:
    code, answer = call(capsys, "keys", "init", "--fleet", "demo", "--keys", keys)
    assert (code, answer["error"]) == (2, "config")
    assert "never overwritten" in answer["detail"]


def test_issue_with_count_creates_numbered_identities(keys: Path, capsys: pytest.CaptureFixture[str]) -> None:
    code, answer = call(
        capsys, "keys", "issue", "d", "--role", "device", "--site", "north", "--count", 12, "--keys", keys
    )
    assert code == 0
    assert [member["id"] for member in answer["members"]] == [f"d-{n:02d}" for n in range(1, 13)]
    assert all(Identity.load(Path(member["directory"]), role=Role.DEVICE) for member in answer["members"])


def test_issue_from_csv_uses_options_as_defaults(
    keys: Path, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    table = tmp_path / "fleet.csv"
    table.write_text("id,role,site,owner,days\ng-north,gateway,north,,\nd-1,,north,ward-3,30\nd-2,,north,,\n")
    code, answer = call(capsys, "keys", "issue", "--csv", table, "--role", "device", "--keys", keys)
    assert code == 0
    rows = {row["id"]: row for row in answer["members"]}
    assert (rows["g-north"]["role"], rows["d-1"]["role"], rows["d-1"]["owner"]) == ("gateway", "device", "ward-3")
    assert rows["d-1"]["not_after"] - rows["d-1"]["not_before"] == 30 * 86_400_000


def test_csv_with_an_invalid_row_issues_nothing(keys: Path, tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    table = tmp_path / "fleet.csv"
    table.write_text("id,role\nd-1,device\nd-2,robot\n")
    code, answer = call(capsys, "keys", "issue", "--csv", table, "--site", "north", "--keys", keys)
    assert code == 2
    assert f"{table}: line 3: role: 'robot' is not one of" in answer["detail"]
    assert not (keys / "identities" / "d-1").exists()


def test_revoke_without_a_coordinator_prints_delivery_instructions(
    keys: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    run(["keys", "issue", "d-1", "--role", "device", "--site", "north", "--keys", str(keys)])
    capsys.readouterr()
    code, answer = call(capsys, "revoke", "d-1", "--keys", keys)
    assert (code, answer["delivered"]) == (1, False)
    assert "run: fleetfed revoke" in answer["detail"]
    assert Path(answer["crl"]).exists()
    code, answer = call(capsys, "keys", "list", "--role", "device", "--keys", keys)
    assert answer["members"][0]["revoked"] > 0


@pytest.mark.long
def test_revoke_saves_the_list_if_the_coordinator_is_unreachable(
    keys: Path, tmp_path: Path, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(trust_exchange, "ControlClient", functools.partial(ControlClient, timeout=0.1))
    run(["keys", "issue", "d-1", "--role", "device", "--site", "north", "--keys", str(keys)])
    config = tmp_path / "operator.toml"
    config.write_text(f'identity = "{keys}/identities/operator"\n[broker]\nhost = "127.0.0.1"\nport = 1\ntls = true\n')
    capsys.readouterr()
    code, answer = call(capsys, "revoke", "nobody", "--keys", keys, "--config", config)
    assert (code, answer["error"]) == (2, "config")
    assert not (keys / "revocations.bin").exists()
    code, answer = call(capsys, "revoke", "d-1", "--keys", keys, "--config", config)
    assert (code, answer["delivered"]) == (1, False)
    assert "run: fleetfed revoke" in answer["detail"]
    assert answer["revoked"] == ["d-1"]
    assert (keys / "revocations.bin").read_bytes() == Keyring.load(keys).revocations()


def test_keys_list_prints_a_table_by_default(keys: Path, capsys: pytest.CaptureFixture[str]) -> None:
    assert run(["keys", "list", "--keys", str(keys)]) == 0
    lines = capsys.readouterr().out.splitlines()
    assert any("coordinator" in line and "_" in line for line in lines)
