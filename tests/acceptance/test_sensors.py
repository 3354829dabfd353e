"""Covers `docs/tutorials/sensors.md` and `docs/how-to/one-machine.md`: one box raises an alarm, and becomes a fleet.

Each test continues where the last ended.
"""

from __future__ import annotations

import json
import re
import time
from collections.abc import Callable, Iterator
from functools import partial
from typing import Any

import pytest
from fleetfed_testing.waiting import PATIENCE, wait_until

from tests.acceptance import judge
from tests.acceptance.guide import Guide
from tests.acceptance.machine import Machine
from tests.acceptance.pumps import Pump, recordings, wait_until_online

pytestmark = [pytest.mark.docker, pytest.mark.timeout(1800), pytest.mark.xdist_group("acceptance")]

GROWTH = "how-to/one-machine.md"
NOT_MASKED = "updates are not masked"
KEYS = "/home/ada/.config/fleetfed/keys"
SERVICES = ("enroller", "broker", "coordinator", "gateway", "device")


def detector_results(machine: Machine, seconds: int = 3) -> dict[str, list[dict[str, Any]]]:
    return {topic: each for topic, each in judge.results(machine.container, seconds).items() if ".faults/" not in topic}


def label_as_normal(machine: Machine) -> None:
    """Label each pump's readings so far, which gives the classifier something to train on."""
    label = json.dumps({"label": "normal", "since": int(time.time()) - 900})
    for topic in detector_results(machine):
        machine.type(f"mosquitto_pub -q 1 -t {topic.removesuffix('result')}label -m '{label}'")


class Plant:
    """The pumps at each machine."""

    def __init__(self) -> None:
        self.pumps: dict[Machine, list[Pump]] = {}
        self._recordings = recordings()

    def connect(self, machine: Machine, count: int) -> None:
        self.pumps[machine] = [Pump(machine.container, f"pump-{n}", self._recordings.pop()) for n in range(count)]

    def wait_for(self, condition: Callable[[dict[str, Any]], bool]) -> set[str]:
        """Wait until every pump's latest result meets a condition; return the topics, which name the devices."""
        topics: set[str] = set()

        def holds(machine: Machine) -> bool:
            heard = detector_results(machine)
            topics.update(heard)
            return sum(condition(each[-1]) for each in heard.values()) == len(self.pumps[machine])

        for machine in self.pumps:
            wait_until(partial(holds, machine))
        return topics

    def wait_for_scores(self) -> set[str]:
        return self.wait_for(lambda result: result["score"] is not None)


@pytest.fixture(scope="module")
def box(machines: Callable[[str], Machine]) -> Machine:
    return machines("box")


@pytest.fixture(scope="module")
def plant(box: Machine) -> Iterator[Plant]:
    plant = Plant()
    yield plant
    for pumps in plant.pumps.values():
        for pump in pumps:
            pump.close()


def ask(operator: Machine, command: str) -> Any:
    return json.loads(operator.type(f"fleetfed {command} --json --timeout {PATIENCE}").stdout)


def train_with_masks(operator: Machine) -> None:
    """Train the classifier for three rounds."""
    before = ask(operator, "round start --task faults --rounds 3")["version"]
    operator.type(f"timeout {2 * PATIENCE} fleetfed round watch --task faults --until-idle")
    last = next(row for row in ask(operator, "round list --task faults")["rounds"] if row["version"])
    assert (last["mode"], last["contributors"]) == ("secure", 5)
    assert last["version"] > before


def assert_only_the_failing_pump_alarms(machine: Machine, pump: Pump) -> None:
    def alarms(seconds: int) -> set[tuple[str, str]]:
        heard = detector_results(machine, seconds)
        assert heard
        return {
            (topic.split("/")[2], each.get("channel", ""))
            for topic in heard
            for each in heard[topic]
            if each.get("alarm")
        }

    assert not alarms(15)
    pump.close_valve()
    wait_until(lambda: alarms(10))
    assert alarms(10) == {(pump.name, "flow")}


def test_one_box_scores_five_pumps_without_a_round(box: Machine, laptop: Machine, plant: Plant) -> None:
    tutorial = Guide("tutorials/sensors.md", laptop=[laptop], box=[box])
    printed = tutorial.follow("Install FleetFed", "Describe the channels", "Name the topics", "Create the fleet")
    assert NOT_MASKED in printed
    wait_until_online(box, tasks=1)
    plant.connect(box, 5)
    plant.wait_for(lambda result: result["score"] is not None and result["short_history"])
    assert "nothing to train" in box.type("! fleetfed round start --rounds 20").stderr
    assert ask(box, "round list")["rounds"] == []
    box.wait("fleetfed join --check")

    files = "$(find /proc -maxdepth 1 -name '[0-9]*' -printf '%u %p/smaps_rollup\\n' | sed -n 's/^fleetfed-[a-z]* //p')"
    usage = box.shell(f"cat {files}")
    for kind in ("Rss", "Pss"):
        sizes = re.findall(rf"^{kind}: +(\d+) kB", usage, re.MULTILINE)
        print(f"{kind} of the box's {len(sizes)} processes: {sum(map(int, sizes)) * 1024 / 1e6:.0f} MB")


def test_classifier_is_added_and_trains_on_a_schedule(box: Machine, plant: Plant) -> None:
    label_as_normal(box)
    Guide("tutorials/sensors.md", box=[box]).follow("Add a classifier", "Retrain every week")
    assert ask(box, "round status --task faults")["version"] > 1
    plant.wait_for_scores()


def test_only_the_user_can_read_the_key_directory_which_has_no_servers_keys(box: Machine) -> None:
    assert box.shell("find /home/ada/.config ! -user ada; find /home /root /tmp -name '*.invitation'") == ""
    assert box.shell(f"cd {KEYS}/identities; ls */signing.key") == "operator/signing.key"
    # Debian's default home is open to all.
    box.shell("chmod 755 /home/ada")
    for service in SERVICES:
        assert "Permission denied" in box.shell(f"! runuser -u fleetfed-{service} -- ls {KEYS} 2>&1")
    assert "without sudo" in box.type("! sudo fleetfed round status").stderr


def test_closed_valve_raises_an_alarm_after_a_reboot(box: Machine, plant: Plant) -> None:
    next_round = ask(box, "round status --task faults")["next_round"]
    assert next_round
    box.reboot()
    plant.wait_for_scores()
    box.wait("fleetfed join --check")
    status = ask(box, "round status --task faults")
    assert (status["next_round"], status["settings"]["repeat"]) == (next_round, 7 * 86_400)
    assert_only_the_failing_pump_alarms(box, plant.pumps[box][0])


def latest_result(box: Machine, pump: Pump) -> dict[str, Any]:
    heard = detector_results(box)
    return next((results[-1] for topic, results in heard.items() if f"/{pump.name}/" in topic), {})


def test_dead_sensor_is_reported_and_the_other_channel_still_raises_an_alarm(box: Machine, plant: Plant) -> None:
    pump = plant.pumps[box][1]
    pump.has_dead_ammeter = True
    wait_until(lambda: latest_result(box, pump).get("channels") == ["current"])
    assert not latest_result(box, pump)["alarm"]
    pump.close_valve()
    wait_until(lambda: latest_result(box, pump).get("alarm"))
    pump.open_valve()
    pump.has_dead_ammeter = False


def test_full_or_read_only_card_is_named_and_stops_no_alarm(box: Machine, plant: Plant) -> None:
    def expect_alarm_and_report(pump: Pump, problem: str) -> None:
        plant.wait_for_scores()
        pump.close_valve()
        wait_until(lambda: latest_result(box, pump).get("alarm"))
        pump.open_valve()
        assert problem in box.shell("fleetfed-device status")
        assert problem in box.shell("! fleetfed join --check 2>&1")

    state = "/var/lib/fleetfed/device/state"
    box.shell(f"systemctl stop fleetfed-device && cp -a {state} /root/card")
    box.shell(f"mount -t tmpfs -o size=32m card {state} && cp -a /root/card/. {state} && rm -r /root/card")
    box.shell(f"mount -o remount,ro {state} && systemctl start fleetfed-device")
    expect_alarm_and_report(plant.pumps[box][2], "read-only")

    box.shell(f"systemctl stop fleetfed-device && mount -o remount,rw {state}")
    box.shell(f"! runuser -u fleetfed-device -- cp /dev/zero {state}/other.log")
    box.shell("systemctl start fleetfed-device")
    expect_alarm_and_report(plant.pumps[box][3], "the disk is full")
    process = box.shell("systemctl show --property=MainPID fleetfed-device")
    box.shell(f"rm {state}/other.log")
    box.wait("fleetfed join --check")
    version = ask(box, "round start --task faults --rounds 1")["version"]
    wait_until(lambda: ask(box, "round status --task faults")["version"] > version)
    assert box.shell("systemctl show --property=MainPID fleetfed-device") == process

    box.shell(f"systemctl stop fleetfed-device && cp -a {state} /root/card && umount {state}")
    box.shell(f"rm -r {state} && mv /root/card {state} && systemctl start fleetfed-device")


def test_masks_cannot_be_required_of_one_device(box: Machine) -> None:
    assert "the site main has 1" in box.type("! fleetfed keys policy require-masks").stderr


def test_added_devices_are_warned_and_score_their_pumps(
    box: Machine, plant: Plant, machines: Callable[[str], Machine]
) -> None:
    devices = [machines(f"line-{number}") for number in range(4)]
    for each in devices:
        each.type("ln -s /packages/*.deb .; scp box:topics.toml .")
    printed = Guide(GROWTH, box=[box], device=devices).follow("1. Add devices")
    assert printed.count(NOT_MASKED) == 1 + len(devices)
    for each in devices:
        wait_until_online(each, tasks=2)
        plant.connect(each, 1)
    plant.wait_for_scores()
    for each in devices:
        label_as_normal(each)


def test_one_command_turns_masks_on(box: Machine, plant: Plant) -> None:
    # The command reads the device list, which lags behind the count in `round status`.
    wait_until(lambda: len(ask(box, "fleet devices --state ready")["devices"]) == 5)
    wait_until(lambda: len(ask(box, "fleet devices --state ready --task faults")["devices"]) == 5)
    Guide(GROWTH, box=[box]).follow("2. Turn masks on")
    assert "mode plain is not allowed" in box.type("! fleetfed round start --task faults --mode plain").stderr
    train_with_masks(box)
    plant.wait_for_scores()
    assert NOT_MASKED not in box.type("sudo fleetfed join --only enroller").stderr


def test_moved_coordinator_keeps_the_model_the_history_and_the_devices(
    box: Machine, laptop: Machine, plant: Plant, machines: Callable[[str], Machine]
) -> None:
    online_keys = "sha256sum /var/lib/fleetfed/coordinator/identity/trust/*.key | cut -c -64"
    cloud = machines("cloud")
    cloud.type("ln -s /packages/*.deb .")
    laptop.type("sudo dpkg -i /packages/*.deb")
    topics = plant.wait_for_scores()
    history = ask(box, "round list --task faults")
    model = ask(box, "model show --task faults")["sha256"]
    old_keys = set(box.shell(online_keys).split())

    Guide(GROWTH, box=[box], laptop=[laptop], server=[cloud]).follow("3. Move the coordinator")
    assert ask(laptop, "round list --task faults") == history
    assert ask(laptop, "model show --task faults")["sha256"] == model
    laptop.type("fleetfed audit --verify")
    assert len(set(cloud.shell(online_keys).split()) - old_keys) == 2
    coordinators = json.loads(laptop.type("fleetfed keys list --role coordinator --json").stdout)["members"]
    assert [bool(each["revoked"]) for each in coordinators] == [True, False]
    assert box.shell("find /home /root /var/lib/fleetfed -name authority.key -o -name 'timestamp*.key'") == ""

    box.reboot()
    box.wait("fleetfed join --check")
    assert "coordinator" not in box.shell("systemctl list-units 'fleetfed-*'")
    train_with_masks(laptop)
    assert plant.wait_for_scores() == topics
    device, (pump,) = list(plant.pumps.items())[-1]
    assert_only_the_failing_pump_alarms(device, pump)
