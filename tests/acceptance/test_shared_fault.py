"""Covers the end of `docs/tutorials/sensors.md`: an alarm, a label, rounds, and the fault's name at other pumps."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import ExitStack, closing
from typing import Any

import pytest
from fleetfed_testing.waiting import wait_until

from tests.acceptance import judge
from tests.acceptance.guide import Guide
from tests.acceptance.machine import Machine
from tests.acceptance.pumps import Pump, recordings, wait_until_online

pytestmark = [pytest.mark.docker, pytest.mark.timeout(1800), pytest.mark.xdist_group("acceptance")]

THROTTLED_SECONDS = 180
"""As in the tutorial."""
SETTLING_SECONDS = 90
"""SKAB's valves close slowly, and a window must fill."""
JUDGED_SECONDS = 30


@pytest.fixture
def connect() -> Iterator[Callable[[Machine, str], Pump]]:
    """Starts a pump at a machine. Each pump has another recording."""
    unused = recordings()
    with ExitStack() as stack:

        def start(machine: Machine, name: str) -> Pump:
            return stack.enter_context(closing(Pump(machine.container, name, unused.pop())))

        yield start


def heard(machine: Machine, field: str, seconds: int = 3, *, task: str = "") -> dict[str, list[Any]]:
    """Return one field of a task's new results in the state `ok`, by pump."""
    found = {}
    for topic, results in judge.results(machine.container, seconds).items():
        _, sender, pump, _ = topic.split("/")
        values = [each.get(field) for each in results if each["state"] == "ok"]
        if values and sender.partition(".")[2] == task:
            found[pump] = values
    return found


def named(machine: Machine) -> dict[str, float]:
    """Return the share of each pump's next results that name the fault."""
    labels = heard(machine, "label", JUDGED_SECONDS, task="faults")
    shares = {pump: each.count("valve") / len(each) for pump, each in labels.items()}
    print(f"Share of the results at {machine.name} that name the valve: {shares}")
    return shares


def test_a_fault_that_one_pump_had_is_named_at_pumps_and_a_device_without_labels(
    laptop: Machine, machines: Callable[[str], Machine], connect: Callable[[Machine, str], Pump]
) -> None:
    box = machines("box")
    tutorial = Guide("tutorials/sensors.md", laptop=[laptop], box=[box])
    tutorial.follow("Install FleetFed", "Describe the channels", "Name the topics", "Create the fleet")
    wait_until_online(box, tasks=1)
    # The tutorial asks for a mild fault. In SKAB, the first pump loses 4 l/min, the second 10, and the remote one 3.5.
    second, first, healthy = (connect(box, f"pump-{number}") for number in (2, 1, 3))
    wait_until(lambda: len(heard(box, "score")) == 3)

    first.close_valve()
    assert heard(box, "alarm", THROTTLED_SECONDS)[first.name][-1]
    tutorial.follow("Label a fault")
    first.open_valve()
    tutorial.follow("Add a classifier", "Name the fault at another pump")

    line = machines("line")
    line.type("ln -s /packages/*.deb .; scp box:topics.toml .")
    Guide("how-to/one-machine.md", box=[box], device=[line]).follow("1. Add devices")
    wait_until_online(line, tasks=2)
    remote = connect(line, "pump-4")
    wait_until(lambda: heard(line, "label", task="faults"))
    assert named(line)[remote.name] <= 0.1

    second.close_valve()
    remote.close_valve()
    assert heard(box, "alarm", SETTLING_SECONDS)[second.name][-1]
    shares = named(box) | named(line)
    assert min(shares[second.name], shares[remote.name]) >= 0.8
    assert max(shares[first.name], shares[healthy.name]) <= 0.1

    first.close()
    topic = next(each for each in judge.results(box.container) if first.name in each)
    stores = f"find /var/lib/fleetfed -name 'readings.db*' -type f | xargs grep -l {first.name}"
    assert "tasks/faults" in box.shell(stores)
    box.type(f"""mosquitto_pub -t {topic.removesuffix("result")}label -m '{{"label": "forget"}}'""")
    box.wait(f"! {stores}")
