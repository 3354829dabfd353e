"""`fleetfed coordinator init` and `status`."""

from __future__ import annotations

import json
import os
from pathlib import Path

import pytest
from fleetfed_testing.command_line import call

from fleetfed.cli.app import run
from fleetfed.cloud_coordinator.authority.keys.owners import Owners
from fleetfed.cloud_coordinator.coordinator.config import CoordinatorConfig
from fleetfed.models import zoo
from fleetfed.shared.clock import unix_ms
from fleetfed.shared.wire.messages import Mode


def test_init_writes_config_files_and_fails_when_repeated(keys: Path, capsys: pytest.CaptureFixture[str]) -> None:
    config = keys.parent / "coordinator.toml"
    code, answer = call(capsys, "coordinator", "init", "--config", config)
    assert code == 0
    assert {Path(path).name for path in answer["files"]} == {"coordinator.toml", "operator.toml"}
    code, answer = call(capsys, "coordinator", "init", "--config", config)
    assert (code, answer["error"]) == (1, "failed")


@pytest.mark.long_cases
@pytest.mark.parametrize("options", [(), ("--minimum-cohort", 3), ("--allow-plain",)])
def test_default_config_uses_secure_rounds_allowed_by_initial_policy(
    tmp_path: Path, capsys: pytest.CaptureFixture[str], options: tuple[object, ...]
) -> None:
    model = Path(zoo.__file__).with_name("digits.tflite")
    assert (
        call(capsys, "keys", "init", "--fleet", "lab", "--model", model, *options, "--keys", tmp_path / "keys")[0] == 0
    )
    assert call(capsys, "coordinator", "init", "--config", tmp_path / "coordinator.toml")[0] == 0
    policy, rounds = (
        Owners(tmp_path / "keys" / "trust").policy,
        CoordinatorConfig.load(tmp_path / "coordinator.toml").rounds,
    )
    assert rounds.aggregation.mode is Mode.SECURE
    assert rounds.aggregation.minimum_cohort == policy.minimum_cohort == (3 if 3 in options else 5)
    assert (Mode.PLAIN in policy.modes) == ("--allow-plain" in options)
    assert (len(policy.cards), policy.allows_card(bytes(32))) == (1, False)


def test_init_keeps_an_operators_file_and_names_the_next_step(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    (tmp_path / "operator.toml").write_text("# mine\n")
    assert run(["coordinator", "init", "--config", str(tmp_path / "c.toml")]) == 0
    assert (tmp_path / "operator.toml").read_text() == "# mine\n"
    assert capsys.readouterr().out.endswith(f"fleetfed coordinator run --config {tmp_path / 'c.toml'}\n")


def test_status_shows_the_file_and_is_healthy_only_while_it_is_fresh(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    config, file = tmp_path / "coordinator.toml", tmp_path / "state" / "status.json"
    status = ["coordinator", "status", "--config", str(config)]
    call(capsys, "coordinator", "init", "--config", config)
    assert (run(status), run([*status, "--healthy"])) == (2, 1)
    file.parent.mkdir()
    for updated, code in ((unix_ms(), 0), (1, 1)):
        file.write_text(json.dumps({"updated": updated, "round": 7}))
        os.utime(file, (0, 0))
        assert run([*status, "--healthy"]) == code
    capsys.readouterr()
    assert call(capsys, *status) == (0, {"updated": 1, "round": 7})
    assert run(status) == 0
    assert capsys.readouterr().out.split()[:2] == ["round", "7"]


def test_init_keeps_quotes_and_backslashes_in_a_path(tmp_path: Path) -> None:
    config, identity = tmp_path / "coordinator.toml", 'the "new"\\keys/coordinator'
    assert run(["coordinator", "init", "--config", str(config), "--identity", identity]) == 0
    assert CoordinatorConfig.load(config).identity == tmp_path / identity


def test_init_with_an_invalid_setting_writes_no_file(tmp_path: Path) -> None:
    assert run(["coordinator", "init", "--config", str(tmp_path / "coordinator.toml"), "--model", ""]) == 2
    assert not any(tmp_path.iterdir())


@pytest.mark.skipif(bool(os.geteuid()), reason="needs root")
def test_root_reads_no_status_of_another_account(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    config = tmp_path / "coordinator.toml"
    call(capsys, "coordinator", "init", "--config", config)
    (tmp_path / "state").mkdir()
    os.chown(tmp_path / "state", 4242, 4242)
    assert run(["coordinator", "status", "--config", str(config)]) == 2
    assert "sudo -u '#4242'" in capsys.readouterr().err


@pytest.mark.skipif(bool(os.geteuid()), reason="needs root")
def test_status_as_root_parses_no_config_of_another_account(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    config = tmp_path / "service.toml"
    config.write_text("not TOML")
    os.chown(tmp_path, 4242, 4242)
    assert run(["coordinator", "status", "--config", str(config)]) == 2
    assert "sudo -u '#4242'" in capsys.readouterr().err


def test_init_for_a_fleet_of_one_configures_plain_rounds(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    assert call(capsys, "keys", "init", "--fleet", "a", "--minimum-cohort", 1, "--keys", tmp_path / "keys")[0] == 0
    assert call(capsys, "coordinator", "init", "--config", tmp_path / "coordinator.toml")[0] == 0
    assert CoordinatorConfig.load(tmp_path / "coordinator.toml").rounds.aggregation.mode == "plain"
