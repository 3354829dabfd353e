"""Covers the MQTT versions that `fleetfed broker check` demands of a broker for each kind of member."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import closing

import pytest
from fleetfed_testing.brokers import Embedded
from fleetfed_testing.proxies import Version5Proxy

from tests.broker.check.command import ACL, Command, having

pytestmark = pytest.mark.long


@pytest.mark.parametrize(("member", "fails"), [("alice", True), ("viewer", True), ("d-1", False)])
def test_broker_with_only_mqtt_5_fails_the_check_only_for_operators(
    command: Command, embedded_broker: Callable[..., Embedded], member: str, fails: bool
) -> None:
    with closing(Version5Proxy(embedded_broker(tls=False).port)) as broker:
        row = command.rows(member, broker)["MQTT version"]
    assert row["result"] == ("failed" if fails else "passed")
    assert ("Allow MQTT 3.1.1" in row["fix"]) == fails


def test_broker_with_both_versions_passes_the_check_for_an_operator(
    command: Command, embedded_broker: Callable[..., Embedded]
) -> None:
    rows = command.rows("alice", embedded_broker(acl=ACL))
    assert rows["MQTT version"]["found"] == "5 and 3.1.1"
    assert not having(rows, "failed")
