"""Covers `docs/how-to/set-up.md`, `rounds.md` and `members.md`: their commands work as written."""

from __future__ import annotations

import json
import shutil
from pathlib import Path

import numpy as np
import pytest
from fleetfed_testing.documents import ROOT, Command, Reader, steps
from fleetfed_testing.waiting import PATIENCE, wait_until

from fleetfed.sdk.data.datasets import digits
from fleetfed.sdk.local.layout import free_port
from fleetfed.shared import config
from fleetfed.shared.trust.identity import Identity

GUIDES = ROOT / "docs" / "how-to"
SET_UP = list(steps(GUIDES / "set-up.md", first="## 2. Create the fleet", last="## Change settings"))
FOLLOW_SECONDS = 400
"""A device asks for its gateway after a minute, and may have to ask again."""


def type_line(reader: Reader, line: str) -> str:
    return reader.follow(Command(tuple(line.split()), line))


def ready_at_north(reader: Reader) -> int:
    rows = json.loads(type_line(reader, "fleetfed fleet devices --json"))["devices"]
    return sum((row["site"], row["state"]) == ("north", "ready") for row in rows)


def found_fleet(reader: Reader, directory: Path, *, until: int | None = None) -> list[str]:
    """Follow the set-up guide; return the devices' IDs."""
    examples = digits()
    np.savez(directory / "examples.npz", x=examples.x[:300], y=examples.y[:300])
    for step in SET_UP[:until]:
        reader.follow(step)
    return [Identity.load(each).certificate.id for each in sorted(directory.glob("board-*/device/identity"))]


@pytest.mark.slow
@pytest.mark.smoke
@pytest.mark.needs("mosquitto")
def test_setup_rounds_and_members_guides_run_end_to_end(tmp_path: Path) -> None:
    with Reader(tmp_path) as reader:
        device, *_ = found_fleet(reader, tmp_path)
        for step in (
            *steps(GUIDES / "rounds.md", first="## Watch"),
            *steps(GUIDES / "members.md", last="## Join from a disk image"),
        ):
            type_line(reader, str(step).replace("d-1", device).replace("devices --site north", "devices --site main"))
    assert (tmp_path / "model.tflite").read_bytes()[4:8] == b"TFL3"


@pytest.mark.slow
@pytest.mark.needs("mosquitto")
@pytest.mark.timeout(1800)
def test_fleet_trains_after_its_devices_move_and_its_servers_are_replaced(tmp_path: Path) -> None:
    def train() -> None:
        type_line(reader, "fleetfed round start --rounds 1")
        type_line(reader, "fleetfed round watch --until-idle")
        assert json.loads(type_line(reader, "fleetfed round status --json"))["history"][-1]["contributors"] == 5

    with Reader(tmp_path) as reader:
        devices = found_fleet(reader, tmp_path, until=5)
        train()
        type_line(reader, f"fleetfed invite gateway --site north --broker localhost:{free_port()}")
        type_line(reader, "fleetfed join north.invitation --dir north --set broker.every=1 --run")
        type_line(reader, f"fleetfed move {' '.join(devices)} --site north")
        wait_until(lambda: ready_at_north(reader) == 5)
        train()

        type_line(reader, "fleetfed invite coordinator --model digits --replace --out second")
        reader.stop("cloud")
        type_line(reader, "fleetfed join second --dir cloud --run")
        reader.stop("hub")
        # The site's broker starts from its own copy of the lists.
        reader.stop("north")
        type_line(reader, "fleetfed join --dir north --run")
        ports = (
            config.read(tmp_path / "hub" / each)["port"] for each in ("enroller/enroll.toml", "broker/mosquitto.toml")
        )
        type_line(reader, "fleetfed invite hub --hub 127.0.0.1 --port {} --broker-port {} --out third".format(*ports))
        type_line(reader, "fleetfed join third --dir hub")
        type_line(reader, "fleetfed join --dir hub --run")
        type_line(reader, f"fleetfed round status --timeout {PATIENCE}")
        type_line(reader, "fleetfed keys publish")
        type_line(reader, "fleetfed revoke")
        train()

        type_line(reader, f"fleetfed revoke {devices[0]}")
        wait_until(lambda: f"user {devices[0]}\ntopic deny" in (tmp_path / "north/broker/state/acl").read_text())


@pytest.mark.slow
@pytest.mark.needs("mosquitto")
def test_fleet_trains_after_its_coordinator_is_replaced_without_the_targets_keys(tmp_path: Path) -> None:
    with Reader(tmp_path) as reader:
        found_fleet(reader, tmp_path, until=5)
        shutil.move(next(tmp_path.rglob("trust/offline")), tmp_path / "holders")
        for line in ("revoke coordinator", "invite coordinator --model digits --out second"):
            with pytest.raises(AssertionError, match="Not active yet"):
                type_line(reader, f"fleetfed {line}")
        type_line(reader, "fleetfed keys sign --key holders/targets-1.key --key holders/targets-2.key")
        reader.stop("cloud")
        type_line(reader, "fleetfed join second --dir cloud")
        type_line(reader, "fleetfed keys publish --out cloud/coordinator/identity/trust/bundle.bin")
        type_line(reader, "fleetfed join --dir cloud --run")
        type_line(reader, f"fleetfed round status --timeout {PATIENCE}")
        type_line(reader, "fleetfed keys publish")
        type_line(reader, "fleetfed round start --rounds 1")
        type_line(reader, "fleetfed round watch --until-idle")
        assert json.loads(type_line(reader, "fleetfed round status --json"))["history"][-1]["contributors"] == 5


@pytest.mark.slow
@pytest.mark.needs("mosquitto")
@pytest.mark.timeout(1800)
def test_devices_follow_a_gateway_that_is_replaced_under_a_new_address(tmp_path: Path) -> None:
    def replace_north(machine: str) -> None:
        address = f"localhost:{free_port()}"
        type_line(reader, f"fleetfed invite gateway --site north --replace --broker {address} --out {machine}.new")
        wait_until(lambda: ready_at_north(reader) == 0)
        type_line(reader, f"fleetfed join {machine}.new --dir {machine} --run")
        wait_until(lambda: ready_at_north(reader) == 5, seconds=FOLLOW_SECONDS)

    with Reader(tmp_path) as reader:
        devices = found_fleet(reader, tmp_path, until=5)
        type_line(reader, "fleetfed invite gateway --site north")
        type_line(reader, "fleetfed join north.invitation --dir first --run")
        type_line(reader, f"fleetfed move {' '.join(devices)} --site north")
        wait_until(lambda: ready_at_north(reader) == 5)
        # The first gateway used the hub's broker, which still answers. The second one's broker is gone with it.
        for old, new in (("first", "second"), ("second", "third")):
            reader.stop(old)
            replace_north(new)
        type_line(reader, "fleetfed round start --rounds 1")
        type_line(reader, "fleetfed round watch --until-idle")
        assert json.loads(type_line(reader, "fleetfed round status --json"))["history"][-1]["contributors"] == 5


@pytest.mark.slow
@pytest.mark.needs("mosquitto")
@pytest.mark.timeout(1800)
def test_fleet_trains_with_a_hub_that_has_nothing_from_the_stolen_one(tmp_path: Path) -> None:
    with Reader(tmp_path) as reader:
        devices = found_fleet(reader, tmp_path, until=5)
        files = ("enroller/enroll.toml", "broker/mosquitto.toml")
        port, broker_port = (config.read(tmp_path / "hub" / each)["port"] for each in files)
        reader.stop("hub")
        reader.stop_devices()
        shutil.rmtree(tmp_path / "hub")

        type_line(reader, f"fleetfed invite hub --hub 127.0.0.1 --port {port} --broker-port {broker_port} --out new")
        type_line(reader, "fleetfed join new --dir hub")
        reader.start("fleetfed join --dir hub --run")
        type_line(reader, f"fleetfed round status --timeout {PATIENCE}")
        type_line(reader, "fleetfed revoke enroller broker")
        type_line(reader, "fleetfed keys publish")
        type_line(reader, "fleetfed invite gateway --site main --replace")
        type_line(reader, "fleetfed join main.invitation --dir gateway --run")
        for identity in tmp_path.glob("board-*/device/identity"):
            type_line(reader, f"fleetfed-device renew --force --identity {identity}")
        type_line(reader, "fleetfed-device run --config board-*/device/device.toml")

        # The broker may restart for its new files, and the coordinator's backoff is still long from the outage.
        type_line(reader, f"fleetfed round start --rounds 1 --timeout {PATIENCE}")
        type_line(reader, "fleetfed round watch --until-idle")
        assert json.loads(type_line(reader, "fleetfed round status --json"))["history"][-1]["contributors"] == 5
        members = json.loads(type_line(reader, "fleetfed members --json"))["members"]
        assert {row["id"] for row in members if row["role"] == "device"} == set(devices)


@pytest.mark.slow
@pytest.mark.needs("mosquitto")
def test_operator_without_the_key_directory_shuts_a_device_out_and_lets_it_back(tmp_path: Path) -> None:
    def quarantined() -> str:
        return type_line(reader, "fleetfed fleet quarantine --json")

    with Reader(tmp_path) as reader:
        device, *_ = found_fleet(reader, tmp_path, until=5)
        acl, as_bob = tmp_path / "hub/broker/state/acl", "--config bob/operator.toml"
        type_line(reader, "fleetfed invite operator bob")
        type_line(reader, "fleetfed join bob.invitation --dir bob")
        for _ in range(2):
            assert "not revoked yet" in type_line(reader, f"fleetfed revoke {device} {as_bob}")
        assert device in quarantined()
        wait_until(lambda: f"user {device}\ntopic deny" in acl.read_text())
        type_line(reader, f"fleetfed revoke --undo {device} {as_bob}")
        assert device not in quarantined()
        wait_until(lambda: device not in acl.read_text())
        type_line(reader, "fleetfed round start --rounds 1")
        type_line(reader, "fleetfed round watch --until-idle")
        assert json.loads(type_line(reader, "fleetfed round status --json"))["history"][-1]["contributors"] == 5
