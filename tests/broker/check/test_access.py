"""`fleetfed broker check` finds access lists that are too loose or too strict."""

from __future__ import annotations

import pytest

from fleetfed.broker.acl import Access, parse_acl
from fleetfed.broker.check.client import Client, Rejection
from fleetfed.broker.check.findings import Result
from tests.broker.check.checks import OrderedClient, checks_of, retain
from tests.broker.check.command import ACL, DENIED, Command, StartBroker, having, retain_presences

NEEDS_ECHO = {"wills", "retained size"}


@pytest.mark.slow
@pytest.mark.needs("mosquitto")
@pytest.mark.parametrize(
    ("name", "untested"),
    [
        ("g-1", set()),
        ("coordinator", {"allowed: receive"}),
        ("d-1", NEEDS_ECHO),
        ("alice", NEEDS_ECHO | {"message size", "allowed: publish", "denied: receive"}),
    ],
)
def test_every_role_passes_under_the_rendered_access_list(
    command: Command, start_any_broker: StartBroker, name: str, untested: set[str]
) -> None:
    broker = start_any_broker(acl=ACL)
    retain_presences(broker)
    rows = command.rows(name, broker)
    assert having(rows, "not tested") == untested | {"allowed: publish elsewhere", "rates"}
    assert not having(rows, "failed") | having(rows, "missing"), rows


@pytest.mark.slow
@pytest.mark.needs("mosquitto")
@pytest.mark.parametrize("name", ["d-1", "g-1", "coordinator"])
def test_access_check_fails_on_a_broker_without_an_acl(
    command: Command, start_any_broker: StartBroker, name: str
) -> None:
    broker = start_any_broker()
    retain_presences(broker)
    rows = command.rows(name, broker)
    # Nothing is retained that the gateway may not read, so there is no evidence either way.
    assert having(rows, "failed") == ({"denied: publish"} if name == "g-1" else DENIED)
    assert not having(rows, "passed") & DENIED


@pytest.mark.slow
@pytest.mark.needs("mosquitto")
@pytest.mark.parametrize(
    ("name", "removed", "failed", "untested"),
    [
        ("d-1", "topic write ff1/demo/north/d/d-1/up/update\n", {"allowed: publish"}, "message size"),
        ("g-1", "topic readwrite ff1/demo/north/b/#\n", {"allowed: publish"}, "wills"),
        ("g-1", "topic write ff1/demo/north/d/+/dn/+\n", {"allowed: publish"}, "allowed: publish elsewhere"),
        ("d-1", "topic read ff1/demo/north/b/#\n", set(), "allowed: receive"),
    ],
)
def test_access_check_fails_when_the_acl_is_too_strict(
    command: Command, mosquitto_broker: StartBroker, name: str, removed: str, failed: set[str], untested: str
) -> None:
    broker = mosquitto_broker(acl=ACL)
    retain_presences(broker)
    assert removed in ACL
    broker.acl_file.write_text(ACL.replace(removed, ""))
    broker.reload()
    rows = command.rows(name, broker)
    assert (having(rows, "failed"), rows[untested]["result"]) == (failed, "not tested")


@pytest.mark.slow
@pytest.mark.needs("mosquitto")
def test_checks_do_not_pass_on_acknowledgments_without_reason_codes(
    command: Command, mosquitto_broker: StartBroker, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def choose(client: Client) -> None:
        client.version5 = False

    monkeypatch.setattr("fleetfed.broker.check.run._choose_version", choose)
    rows = command.rows("d-1", mosquitto_broker(acl="user nobody\ntopic read x\n", extra="message_size_limit 1000"))
    assert having(rows, "passed") == {"connection", "persistent sessions", "subscriptions"}
    assert having(rows, "missing") == {"MQTT version"}


@pytest.mark.parametrize(
    ("name", "publishes", "receives", "is_isolated"),
    [
        ("g-1", Result.PASSED, Result.PASSED, Result.PASSED),
        ("d-1", Result.PASSED, Result.PASSED, Result.PASSED),
        ("coordinator", Result.PASSED, Result.NOT_TESTED, Result.PASSED),
        ("alice", Result.NOT_TESTED, Result.PASSED, Result.NOT_TESTED),
    ],
)
@pytest.mark.long
async def test_the_rendered_access_list_allows_a_role_only_its_own_topics(
    command: Command, embedded_broker: StartBroker, name: str, publishes: Result, receives: Result, is_isolated: Result
) -> None:
    broker = embedded_broker(acl=ACL)
    await retain(broker)
    access = (await checks_of(command, name, broker)).access
    assert (await access.may_publish()).result is publishes
    assert (await access.may_subscribe()).result is receives
    assert (await access.may_not_publish()).result is Result.PASSED
    assert (await access.may_not_receive()).result is is_isolated


async def test_access_check_on_an_open_broker_fails_and_reports_the_topic(
    command: Command, embedded_broker: StartBroker
) -> None:
    broker = embedded_broker(tls=False)
    await retain(broker)
    access = (await checks_of(command, "d-1", broker)).access
    published, received = await access.may_not_publish(), await access.may_not_receive()
    assert (published.result, received.result) == (Result.FAILED, Result.FAILED)
    assert published.found.startswith("accepted on ff1/demo/north/d/check-")
    assert received.found == "received ff1/demo/north/d/d-2/up/state"
    assert "fleetfed broker render" in received.fix


@pytest.mark.long_cases
@pytest.mark.parametrize(
    ("name", "rule"),
    [("d-1", "topic write ff1/demo/north/d/d-1/up/update\n"), ("g-1", "topic readwrite ff1/demo/north/b/#\n")],
)
async def test_publish_check_fails_when_a_write_rule_is_missing(
    command: Command, embedded_broker: StartBroker, name: str, rule: str
) -> None:
    checks = await checks_of(command, name, embedded_broker(acl=ACL.replace(rule, "")))
    finding = await checks.access.may_publish()
    assert finding.result is Result.FAILED
    assert "topic_prefix" in finding.fix


@pytest.mark.long
async def test_publish_checks_are_reported_as_not_tested_on_mqtt_311(
    command: Command, embedded_broker: StartBroker
) -> None:
    access = (await checks_of(command, "d-1", embedded_broker(acl=ACL), version5=False)).access
    for finding in (await access.may_publish(), await access.may_not_publish()):
        assert (finding.result, finding.found) == (Result.NOT_TESTED, "MQTT 3.1.1 also acknowledges denied messages")


@pytest.mark.long_cases
@pytest.mark.parametrize("name", ["alice", "viewer", "publisher"])
async def test_the_check_subscribes_only_to_topics_that_the_role_may_read(
    command: Command, embedded_broker: StartBroker, name: str
) -> None:
    subscribed: set[str] = set()

    class RecordingClient(OrderedClient):
        async def subscribe(self, *filters: str) -> Rejection | None:
            subscribed.update(each for each in filters if each.startswith("ff1/"))
            return await super().subscribe(*filters)

    broker = embedded_broker(acl=ACL)
    await retain(broker)
    checks = await checks_of(command, name, broker, client_type=RecordingClient)
    subscribed.clear()
    assert (await checks.access.may_subscribe()).result is Result.PASSED
    assert all(parse_acl(ACL).allows(Access.READ, each, username=name, client_id=name) for each in subscribed)
