"""Covers the messages and exit codes of ``fleetfed-gateway``, without a broker."""

from __future__ import annotations

import errno
import json
import os
from pathlib import Path

import pytest
from fleetfed_testing.signed_fleet import SignedFleet

from fleetfed.gateway import cli
from fleetfed.gateway.cli import EXIT_BAD_CONFIG, EXIT_BAD_STORAGE, EXIT_OK
from fleetfed.gateway.runtime import Gateway
from fleetfed.shared.system.files import lock_directory
from fleetfed.shared.trust.certificates import Role

SHORT = 'identity = "identity"\nstate = "state"\n[broker]\nhost = "127.0.0.1"\nport = 1\ntls = false\n'


def write(directory: Path, text: str) -> Path:
    path = directory / "gateway.toml"
    path.write_text(text)
    return path


def test_a_configuration_error_is_exit_code_2_without_a_traceback(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    assert cli.main(["run", "--config", str(tmp_path / "missing.toml")]) == EXIT_BAD_CONFIG
    assert "missing.toml" in capsys.readouterr().err


def test_status_command_explains_a_missing_status_file(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    path = write(tmp_path, SHORT)
    assert cli.main(["status", "--config", str(path)]) == EXIT_BAD_CONFIG
    assert "creates this file when it starts" in capsys.readouterr().err


def test_status_prints_a_table_or_json(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    path = write(tmp_path, SHORT)
    (tmp_path / "state").mkdir()
    (tmp_path / "state/status.json").write_text('{"id": "g-1", "rejected": {"late": 2}}')
    assert cli.main(["status", "--config", str(path)]) == EXIT_OK
    assert "late 2" in capsys.readouterr().out
    assert cli.main(["status", "--config", str(path), "--json"]) == EXIT_OK
    assert json.loads(capsys.readouterr().out)["id"] == "g-1"


def test_help_shows_an_example(capsys: pytest.CaptureFixture[str]) -> None:
    with pytest.raises(SystemExit) as caught:
        cli.main(["--help"])
    assert caught.value.code == 0
    assert "fleetfed-gateway run --config gateway.toml" in capsys.readouterr().out


def test_two_processes_cannot_use_one_state_directory(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    config = write(tmp_path, SHORT)
    with lock_directory(tmp_path / "state"):
        assert cli.main(["run", "--config", str(config)]) == EXIT_BAD_CONFIG
    assert "in use by another process" in capsys.readouterr().err


def test_disk_full_error_in_exception_group_exits_with_storage_error(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    SignedFleet().identity("g-north", Role.GATEWAY, "north").save(tmp_path / "identity")

    async def full(self: Gateway) -> None:
        await self.close()
        raise ExceptionGroup("gateway", [OSError(errno.ENOSPC, "No space left on device")])

    monkeypatch.setattr(Gateway, "run", full)
    assert cli.main(["run", "--config", str(write(tmp_path, SHORT))]) == EXIT_BAD_STORAGE
    assert f"{tmp_path / 'state'}: the disk is full" in capsys.readouterr().err


@pytest.mark.skipif(bool(os.geteuid()), reason="needs root")
def test_root_reads_no_status_of_another_account(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    (tmp_path / "state").mkdir()
    os.chown(tmp_path / "state", 4242, 4242)
    assert cli.main(["status", "--config", str(write(tmp_path, SHORT))]) == EXIT_BAD_CONFIG
    assert "sudo -u '#4242'" in capsys.readouterr().err


@pytest.mark.skipif(bool(os.geteuid()), reason="needs root")
def test_status_as_root_parses_no_config_of_another_account(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    config = tmp_path / "service.toml"
    config.write_text("not TOML")
    os.chown(tmp_path, 4242, 4242)
    assert cli.main(["status", "--config", str(config)]) == EXIT_BAD_CONFIG
    assert "sudo -u '#4242'" in capsys.readouterr().err
