"""Covers `fleetfed join --check` with faults that leave a service connected."""

from __future__ import annotations

import json
import os
from pathlib import Path

import pytest
from fleetfed_testing.joined_hub import JoinedHub
from fleetfed_testing.waiting import wait_until

from fleetfed.cli.join import persistence
from fleetfed.cli.join.command import main
from fleetfed.cloud_coordinator.authority.enrollment.authority import CRL_FILE, import_files, public_files
from fleetfed.cloud_coordinator.authority.enrollment.broker_files import read_tls_files
from fleetfed.cloud_coordinator.authority.enrollment.decisions import REVOCATIONS_FILE
from fleetfed.cloud_coordinator.authority.keys.keyring import Keyring
from fleetfed.shared.clock import unix_ms
from fleetfed.shared.errors import ConfigError
from fleetfed.shared.system import health


@pytest.fixture(autouse=True)
def _frequent_status(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(health, "HEARTBEAT_SECONDS", 0.05)


def write_status(state: Path, **status: object) -> None:
    state.mkdir(exist_ok=True)
    (state / "status.json").write_text(json.dumps({"updated": 1, **status}))


@pytest.mark.long
@pytest.mark.parametrize("name", [REVOCATIONS_FILE, CRL_FILE])
def test_hub_with_a_corrupt_revocation_list_is_unhealthy_until_it_gets_a_new_one(hub: JoinedHub, name: str) -> None:
    keyring = Keyring.load(Path("keys"))
    keyring.revoke(["g-main"], now=unix_ms())
    status = Path("hub/enroller/state/status.json")
    Path("hub/enroller/authority", name).write_bytes(b"corrupt")
    wait_until(lambda: health.read(status)["not_ready_reason"])
    (enroller,) = hub.run("join --check --dir hub --only enroller", code=1)["services"]
    assert name in enroller["problem"]
    assert "fleetfed keys publish" in enroller["problem"]

    import_files(hub.enroller, public_files(keyring))
    wait_until(lambda: not health.read(status)["not_ready_reason"])
    hub.run("join --check --dir hub --only enroller")


@pytest.mark.usefixtures("hub")
def test_broker_without_updates_from_the_hub_gets_an_escaped_warning(capsys: pytest.CaptureFixture[str]) -> None:
    write_status(Path("hub/broker/state"), hub_problem="no answer\x1b[2J")
    assert main(["--check", "--dir", "hub", "--only", "broker"]) == 0
    assert "cannot update its access list and revocations: no answer\\x1b[2J" in capsys.readouterr().err


@pytest.mark.long
def test_state_that_a_reboot_may_erase_gets_a_warning(hub: JoinedHub, monkeypatch: pytest.MonkeyPatch) -> None:
    hub.run(f"join {hub.invite()} --dir d")
    state = Path("d/device/state").absolute()
    write_status(state)
    device = state.stat().st_dev
    table = Path("mountinfo")
    monkeypatch.setattr(persistence, "_MOUNT_TABLE", table)

    def warning_on(file_system: str) -> str:
        table.write_text(
            "1 0 0:0 / / rw - overlay overlay rw\n"
            f"2 1 {os.major(device)}:{os.minor(device)} / {state} rw shared:1 - {file_system} none rw\n"
        )
        return hub.run("join --check --dir d")["services"][0]["warning"]

    assert warning_on("ext4") == ""
    assert warning_on("tmpfs").startswith(f"{state} is in memory")
    assert warning_on("overlay").startswith(f"{state} is on an overlay")


@pytest.mark.long
def test_flipped_bit_in_a_tls_revocation_list_is_detected(hub: JoinedHub) -> None:
    path = Path("hub/enroller/authority", CRL_FILE)
    _, intact = read_tls_files(path.parent)
    first_end = intact.index(b"-----END")
    for position in (2, 40, 100, first_end - 20, first_end + 2, len(intact) - 3):
        damaged = bytearray(intact)
        damaged[position] ^= 1
        path.write_bytes(damaged)
        with pytest.raises(ConfigError, match="fleetfed keys publish"):
            read_tls_files(path.parent)


def test_service_without_an_uplink_is_alive_until_its_status_is_stale(
    hub: JoinedHub, capsys: pytest.CaptureFixture[str]
) -> None:
    state = Path("hub/gateway/state")
    alive = "join --alive --dir hub --only gateway"
    assert "not reported its status" in hub.run(alive, code=1)["services"][0]["problem"]
    write_status(state, not_ready_reason="not connected to the upstream broker")
    hub.run("join --check --dir hub --only gateway", code=1)
    assert main(alive.split()[1:]) == 0
    assert capsys.readouterr().out == "gateway g-main: running\n"
    os.utime(state / "status.json", (1, 1))
    assert "not running or is stuck" in hub.run(alive, code=1)["services"][0]["problem"]


@pytest.mark.long
def test_device_is_not_alive_once_its_process_has_ended(hub: JoinedHub) -> None:
    hub.run(f"join {hub.invite()} --dir d")
    state = Path("d/device/state")
    write_status(state, pid=os.getpid(), pid_namespace=health.pid_namespace(), not_ready_reason="not connected")
    hub.run("join --alive --dir d")
    write_status(state, pid=2**31 - 1, pid_namespace=health.pid_namespace(), not_ready_reason="not connected")
    assert "has ended" in hub.run("join --alive --dir d", code=1)["services"][0]["problem"]
