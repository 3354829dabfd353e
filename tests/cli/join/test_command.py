"""`fleetfed join` with a real enrollment service. `tests/ansible` covers it under systemd."""

from __future__ import annotations

import base64
import io
import json
import os
import subprocess
import sys
from dataclasses import replace
from pathlib import Path

import pytest
from fleetfed_testing.joined_hub import JoinedHub

from fleetfed.cli.join.command import main
from fleetfed.cloud_coordinator.authority.keys import admissions
from fleetfed.cloud_coordinator.authority.keys.keyring import Keyring
from fleetfed.device import config as device_config
from fleetfed.device.enrollment.invited import InvitedDevice
from fleetfed.shared import config
from fleetfed.shared.clock import DAY_MS, unix_ms
from fleetfed.shared.trust.identity import Identity
from fleetfed.shared.trust.invitation import parse_invitation
from fleetfed.shared.wire.enrollment import IMAGE_PREFIX


def contents(directory: str) -> dict[Path, bytes]:
    return {path: path.read_bytes() for path in Path(directory).rglob("*") if path.is_file()}


@pytest.mark.long
def test_one_invitation_admits_devices_from_a_line_a_file_stdin_and_the_environment(
    hub: JoinedHub, monkeypatch: pytest.MonkeyPatch
) -> None:
    text = hub.invite("--count 4")
    Path("wrapped").write_text(f"sudo fleetfed join {text[:70]}\r\n{text[70:]}\n")
    monkeypatch.setattr(sys, "stdin", io.TextIOWrapper(io.BytesIO(text.encode())))
    for number, source in enumerate((text, "wrapped", "-")):
        hub.run(f"join {source} --dir {number}")
    monkeypatch.setenv("FLEETFED_INVITATION", text)
    hub.run("join --dir 3 --data examples.npz")
    assert len(hub.enroller.devices()) == 4
    settings = device_config.load(Path("3/device/device.toml"))
    assert {"host": settings.broker.host, "port": settings.broker.port} == config.read(Path("operator.toml"))["broker"]
    assert settings.data.path == Path("examples.npz").absolute()


@pytest.mark.slow
def test_twenty_identical_boards_behind_one_address_become_twenty_members(hub: JoinedHub) -> None:
    # Without serial numbers, boards from one image have the same hardware name.
    line = f"join {hub.invite('--count 20')} --hardware {IMAGE_PREFIX}same --dir board"
    assert len({hub.run(f"{line}{number}")["services"][0]["id"] for number in range(20)}) == 20
    assert "is used up (20 of 20)" in hub.fails(line)


@pytest.mark.long
def test_unusable_invitation_gets_a_clear_error_and_leaves_nothing_behind(hub: JoinedHub) -> None:
    used, revoked, good = hub.invite(), hub.run("invite device"), parse_invitation(hub.invite())
    hub.run(f"join {used} --dir first")
    hub.run(f"revoke {revoked['label']}")
    secret, grant = admissions.invite(Keyring.load(Path("keys")), now=unix_ms())
    hub.enroller.add_token(grant, lifetime=1, trust=(b"", b"", b""), now=unix_ms() - DAY_MS)
    server = parse_invitation(Path("hub.invitation").read_text())
    authority = Keyring.load(Path("keys")).signing_key
    for text, words in {
        used: "is used up (1 of 1)",
        revoked["invitation"]: "has been revoked",
        replace(good, token=base64.urlsafe_b64encode(secret).decode()).to_text(): "has expired",
        good.to_text()[:-9]: "truncated",
        "ff1.": "truncated",
        "hub": "neither a file nor an invitation",
        "missing.invitation": "neither a file nor an invitation",
        replace(good, ca=bytes(16)).to_text(): "belongs to another fleet",
        replace(good, root=bytes(16)).to_text(): "another CA, root",
        replace(server, expires=unix_ms() - 1).signed(authority).to_text(): "the invitation expired",
    }.items():
        assert words in hub.fails(f"join {text} --dir new/machine")
        assert not Path("new").exists()
    away = replace(good, hub="https://127.0.0.1:1").to_text()
    assert "cannot reach" in hub.fails(f"join {away} --dir new --timeout 0", 4)
    assert not Path("new").exists()


@pytest.mark.long
def test_invalid_options_are_rejected_before_the_invitation_is_used(hub: JoinedHub) -> None:
    text = hub.invite()
    for options in ("--set device.data.scal=2", "--set gateway.log_level=info", "--set scale", "--only broker"):
        hub.fails(f"join {text} --dir new {options}")
    hub.fails("join hub.invitation --dir new --set gateway.log_level=loud")
    assert not Path("new").exists()
    assert not hub.enroller.devices()


@pytest.mark.long
def test_repeating_changes_nothing_and_keeps_manual_edits(hub: JoinedHub) -> None:
    for directory, text in {"device": hub.invite(), "coordinator": "coordinator.invitation"}.items():
        assert hub.run(f"join {text} --dir {directory}")["changed"]
        with Path(directory, directory, f"{directory}.toml").open("a") as file:
            file.write("# a comment\n")
        before = contents(directory)
        assert not hub.run(f"join {text} --dir {directory}")["changed"]
        assert not hub.run(f"join --dir {directory}")["changed"]
        assert contents(directory) == before


@pytest.mark.long
def test_set_adds_to_the_settings_and_a_settings_file_replaces_them(hub: JoinedHub) -> None:
    path = Path("hub/gateway/gateway.toml")
    invited = config.read(path)
    hub.run("join --dir hub --set gateway.log_level=debug")
    hub.run("join --dir hub --set gateway.broker.keepalive=20")
    assert config.read(path) == invited | {"log_level": "debug", "broker": invited["broker"] | {"keepalive": 20}}
    Path("own.toml").write_text('[gateway]\nlog_format = "json"\n')
    hub.run("join --dir hub --settings own.toml")
    assert config.read(path) == invited | {"log_format": "json"}


@pytest.mark.long
def test_device_that_lost_the_answer_joins_again_with_its_used_invitation(hub: JoinedHub) -> None:
    text = hub.invite()
    hub.enroller.answer(InvitedDevice(Path("d/device/identity"), parse_invitation(text)).request(), now=unix_ms())
    hub.run(f"join {text} --dir d")
    assert len(hub.enroller.devices()) == 1


def test_replace_keeps_the_old_identity_until_the_hub_grants_a_new_one(hub: JoinedHub) -> None:
    hub.run(f"join {hub.invite('--id d-1')} --dir d")
    before, again = contents("d"), f"join {hub.invite('--id d-2')} --dir d --replace"
    assert "--hardware" in hub.fails(again)
    assert contents("d") == before
    hub.run("revoke d-1", 1)
    hub.run(again)
    assert Identity.load(Path("d/device/identity")).certificate.id == "d-2"
    assert not hub.run(again)["changed"]


def test_member_rejects_the_invitation_of_another_fleet_or_site(hub: JoinedHub) -> None:
    before = contents("hub/gateway")
    hub.run("init acme --hub localhost --model digits --dir other --out other")
    assert "is a member of the fleet acme" in hub.fails("join other/hub.invitation --dir hub")
    hub.run("invite gateway --site north")
    assert "already runs g-main" in hub.fails("join north.invitation --dir hub")
    assert contents("hub/gateway") == before


@pytest.mark.long
def test_coordinator_joins_the_hubs_host_only_with_one_host(hub: JoinedHub) -> None:
    assert "can read single updates" in hub.fails("join coordinator.invitation --dir hub")
    hub.run("join coordinator.invitation --dir hub --one-host")
    assert len(hub.run("join --dir hub")["services"]) == 4


@pytest.mark.long
def test_device_and_site_join_without_the_operators_libraries(hub: JoinedHub) -> None:
    absent = ["aiohttp", "aiomqtt", "click", "cryptography", "rich", "sqlalchemy", "fleetfed.sdk"]
    script = f"import sys; sys.modules |= dict.fromkeys({absent}); from fleetfed.cli.__main__ import main; main()"
    text = hub.invite()
    hub.run("invite gateway --site north --broker north.example")
    for each in (text, "north.invitation"):
        subprocess.run([sys.executable, "-P", "-c", script, "join", each, "--dir", "d"], check=True)
    assert sorted(path.name for path in Path("d").iterdir()) == ["broker", "device", "gateway"]


@pytest.mark.long
def test_join_names_a_mistyped_data_file_and_succeeds(hub: JoinedHub) -> None:
    (device,) = hub.run(f"join {hub.invite()} --dir d --data exmples.npz")["services"]
    assert "exmples.npz" in device["warning"]


def test_join_without_systemd_tries_the_runtime_unless_it_is_root(
    hub: JoinedHub, monkeypatch: pytest.MonkeyPatch
) -> None:
    Path("ai_edge_litert.py").write_text("open('imported', 'w'); raise ImportError('GLIBC_2.38 not found')")
    monkeypatch.setenv("PYTHONPATH", str(Path.cwd()), prepend=os.pathsep)
    is_root = not os.geteuid()
    command = f"join {hub.invite()} --dir d"
    (device,) = hub.run(command, code=0 if is_root else 1)["services"]
    assert Path("imported").exists() != is_root
    assert "would run as root" in device["warning"] if is_root else "GLIBC_2.38" in device["problem"]

    # After the repair, the same invitation still works, although it admits only one device.
    Path("ai_edge_litert.py").unlink()
    (repaired,) = hub.run(command)["services"]
    assert (repaired["id"], repaired["problem"]) == (device["id"], "")


def test_check_covers_every_joined_task_and_no_other(hub: JoinedHub) -> None:
    def write_status(directory: str, **status: str) -> None:
        Path(directory).mkdir(parents=True, exist_ok=True)
        Path(directory, "status.json").write_text(json.dumps({"updated": 1, **status}))

    hub.run(f"join {hub.invite()} --dir d --data a.npz --set device.tasks.b.data.path=b.npz")
    write_status("d/device/state/tasks/b", not_ready_reason="training failed")
    write_status("d/device/state", not_ready="a.npz is missing")
    assert hub.run("join --check --dir d", code=1)["services"][0]["problem"] == "task b: training failed"
    write_status("d/device/state/tasks/b")
    write_status("d/device/state/tasks/left", not_ready_reason="stopped")
    assert hub.run("join --check --dir d")["services"][0]["warning"].startswith("a.npz is missing")


@pytest.mark.long
def test_join_asks_for_a_restart_and_check_says_whether_the_device_can_train(
    hub: JoinedHub, capsys: pytest.CaptureFixture[str]
) -> None:
    assert main([hub.invite(), "--dir", "d", "--data", "a.npz"]) == 0
    assert "If it is running, restart it" in capsys.readouterr().out
    status = Path("d/device/state/status.json")
    status.parent.mkdir(exist_ok=True)
    for cause, words in [("", "connected and ready to train"), ("no data", "connected, but not ready to train")]:
        status.write_text(json.dumps({"updated": 1, "not_ready": cause}))
        assert main(["--check", "--dir", "d"]) == 0
        assert capsys.readouterr().out.endswith(f": {words}\n")


@pytest.mark.long
def test_join_with_run_reports_the_trial_and_starts_the_device_anyway(hub: JoinedHub) -> None:
    script = (
        "import os, sys; os.execv = lambda *_: sys.exit(77); from fleetfed.cli.__main__ import main; sys.exit(main())"
    )
    command = [sys.executable, "-P", "-c", script, "join", hub.invite(), "--dir", "d", "--data", "exmples.npz", "--run"]
    done = subprocess.run(command, capture_output=True, text=True, check=False)
    assert (done.returncode, "exmples.npz" in done.stderr) == (77, True)
    again = subprocess.run(command, capture_output=True, text=True, check=False)
    assert (again.returncode, "exmples.npz" in again.stderr) == (77, False)
