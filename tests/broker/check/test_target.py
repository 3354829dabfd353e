"""`fleetfed broker check` finds a member's brokers, and does not disconnect a member that runs."""

from __future__ import annotations

import json

import pytest
from fleetfed_testing.brokers import free_port

from fleetfed.shared import toml_text
from fleetfed.shared.system.files import lock_directory
from tests.broker.check.command import ACL, Command, StartBroker

pytestmark = [pytest.mark.slow, pytest.mark.needs("mosquitto")]


def test_check_of_a_possibly_running_member_requires_take_over(command: Command, mosquitto_broker: StartBroker) -> None:
    broker = mosquitto_broker(acl=ACL)
    path = command.write("d-1", broker)
    with lock_directory(path.with_name("state")):
        status, text = command.run(path)
    assert (status, "d-1 is running" in text) == (2, True)
    path.with_name("state").rename(path.with_name("elsewhere"))
    status, text = command.run(path)
    assert (status, "another machine" in text) == (2, True)
    assert "d-1" not in broker.log()
    status, text = command.run(path, "--take-over")
    assert (status, "not tested" in text) == (0, True)


def test_both_brokers_of_a_gateway_are_checked(command: Command, mosquitto_broker: StartBroker) -> None:
    path, port = command.write("g-1", mosquitto_broker(acl=ACL)), free_port()
    path.write_text(
        path.read_text() + toml_text.dumps({"upstream": {"broker": {"host": "127.0.0.1", "port": port, "tls": False}}})
    )
    status, text = command.run(path, "--json")
    site, above = json.loads(text)["brokers"].values()
    assert (status, "failed" in {row["result"] for row in site}) == (1, False)
    assert [(row["check"], "is unreachable" in row["found"]) for row in above] == [("connection", True)]
