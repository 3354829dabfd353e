"""`fleetfed broker check` finds the features and limits of real brokers."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import closing

import pytest
from fleetfed_testing.managed_broker import SERVICES, Enforced, ManagedBroker

from fleetfed.broker.check.client import Client
from fleetfed.broker.check.findings import Result
from fleetfed.shared.mqtt.reasons import ReasonCode
from tests.broker.check.checks import checks_of, retain
from tests.broker.check.command import ACL, DENIED, Command, StartBroker, having


@pytest.mark.slow
@pytest.mark.needs("mosquitto")
@pytest.mark.parametrize(
    ("name", "extra", "failed"),
    [
        ("g-1", "retain_available false", {"retained messages"}),
        ("d-1", "retain_available false", {"retained messages"}),
        ("g-1", "message_size_limit 100000", {"message size", "retained size"}),
        ("d-1", "message_size_limit 100000", {"message size"}),
        ("g-1", "max_packet_size 100000", {"message size", "retained size"}),
    ],
)
def test_failed_check_names_the_mosquitto_setting_to_fix(
    command: Command, mosquitto_broker: StartBroker, name: str, extra: str, failed: set[str]
) -> None:
    rows = command.rows(name, mosquitto_broker(acl=ACL, extra=extra))
    assert having(rows, "failed") == failed
    assert all(extra.split(maxsplit=1)[0] in rows[each]["fix"] for each in failed)


@pytest.mark.slow
@pytest.mark.needs("mosquitto")
def test_check_on_broker_without_qos_1_suggests_enabling_it(command: Command, mosquitto_broker: StartBroker) -> None:
    rows = command.rows("g-1", mosquitto_broker(acl=ACL, extra="max_qos 0"))
    assert {rows[each]["fix"] for each in having(rows, "failed")} == {"Allow QoS 1 (Mosquitto: max_qos)"}


@pytest.mark.slow
@pytest.mark.needs("mosquitto")
def test_smaller_chunk_size_passes_the_check_on_a_size_limited_broker(
    command: Command, mosquitto_broker: StartBroker
) -> None:
    broker = mosquitto_broker(acl=ACL, extra="message_size_limit 100000")
    assert not having(command.rows("g-1", broker, chunk_kib=96), "failed")


@pytest.mark.slow
@pytest.mark.needs("mosquitto")
@pytest.mark.parametrize(
    ("enforced", "profile", "failed", "missing"),
    [
        (Enforced(wills=False), "none", {"wills"}, set()),
        (Enforced(sessions=False), "none", {"persistent sessions"}, set()),
        (Enforced(subscriptions=9), "none", {"subscriptions"}, set()),
        (SERVICES["aws-iot"], "aws-iot", set(), {"retained through wildcards"}),
        (Enforced(retained=65_536), "none", {"retained size"}, set()),
        (Enforced(subscribes=2), "none", {"rates"}, set()),
        (SERVICES["azure-event-grid"], "azure-event-grid", set(), set()),
    ],
)
def test_check_detects_the_limits_of_a_managed_broker(
    command: Command,
    managed_broker: ManagedBroker,
    enforced: Enforced,
    profile: str,
    failed: set[str],
    missing: set[str],
) -> None:
    managed_broker.enforced = enforced
    managed_broker.listen()
    rows = command.rows("g-1", managed_broker, profile=profile)
    assert (having(rows, "failed") - DENIED, having(rows, "missing")) == (failed, missing)


@pytest.fixture
def proxy(embedded_broker: StartBroker) -> Iterator[ManagedBroker]:
    """The embedded broker behind a proxy that enforces nothing yet."""
    with closing(ManagedBroker(embedded_broker(tls=False).port, Enforced())) as broker:
        broker.listen()
        yield broker


async def test_a_gateway_verifies_each_feature_with_its_own_messages(
    command: Command, embedded_broker: StartBroker
) -> None:
    features = (await checks_of(command, "g-1", embedded_broker(acl=ACL))).features
    for check in (
        features.retained,
        features.wildcards,
        features.sessions,
        features.message_size,
        features.retained_size,
        features.subscriptions,
    ):
        finding = await check()
        assert finding.result is Result.PASSED, finding
    assert (await features.rates()).result is Result.NOT_TESTED


@pytest.mark.long
async def test_device_feature_checks_require_a_retained_gateway_message(
    command: Command, embedded_broker: StartBroker
) -> None:
    broker = embedded_broker(acl=ACL)
    features = (await checks_of(command, "d-1", broker)).features
    assert (await features.retained()).result is Result.NOT_TESTED
    assert (await features.wildcards()).result is Result.NOT_TESTED
    await retain(broker)
    assert (await features.retained()).found == "received the retained ff1/demo/north/b/node"
    assert (await features.wildcards()).result is Result.PASSED
    for finding in (await features.wills(), await features.retained_size()):
        assert finding.result is Result.NOT_TESTED
        assert "cannot read its own messages" in finding.found


@pytest.mark.long_cases
@pytest.mark.parametrize(
    ("name", "acl", "version5", "result", "words"),
    [
        ("d-1", ACL, True, Result.PASSED, "bytes were accepted"),
        ("d-1", ACL, False, Result.NOT_TESTED, "also acknowledges dropped messages"),
        ("d-1", "user nobody\ntopic read x\n", True, Result.NOT_TESTED, "a small message fails too"),
        ("alice", ACL, True, Result.NOT_TESTED, "cannot read its own messages"),
    ],
    ids=["accepted", "mqtt-3", "denied", "operator"],
)
async def test_size_check_without_message_echo_requires_reason_codes(
    command: Command, embedded_broker: StartBroker, name: str, acl: str, version5: bool, result: Result, words: str
) -> None:
    checks = await checks_of(command, name, embedded_broker(acl=acl), version5=version5)
    finding = await checks.features.message_size()
    assert finding.result is result
    assert words in finding.found


@pytest.mark.long_cases
@pytest.mark.parametrize(
    ("enforced", "check", "result", "fix"),
    [
        (Enforced(wills=False), "wills", Result.FAILED, "Allow retained wills"),
        (Enforced(sessions=False), "sessions", Result.FAILED, "Allow persistent sessions"),
        (Enforced(message=1000), "message_size", Result.FAILED, "Allow 128 KiB"),
        (Enforced(retained=1000), "retained_size", Result.FAILED, "Allow 128 KiB"),
        (Enforced(wildcard_retained=False), "wildcards", Result.MISSING, ""),
        (Enforced(subscriptions=9), "subscriptions", Result.FAILED, "subscriptions per client"),
        (Enforced(subscriptions=0), "subscriptions", Result.NOT_TESTED, ""),
    ],
)
async def test_each_limit_is_reported_with_its_fix(
    command: Command,
    proxy: ManagedBroker,
    monkeypatch: pytest.MonkeyPatch,
    enforced: Enforced,
    check: str,
    result: Result,
    fix: str,
) -> None:
    monkeypatch.setattr("fleetfed.broker.check.client._RATE_LIMIT_WINDOW_SECONDS", 0)
    features = (await checks_of(command, "g-1", proxy)).features
    assert (await features.retained()).result is Result.PASSED
    proxy.enforced = enforced
    finding = await getattr(features, check)()
    assert finding.result is result
    assert fix in finding.fix


async def test_rate_limit_fails_the_rate_check_and_not_the_feature_check(
    command: Command, proxy: ManagedBroker, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("fleetfed.broker.check.client._RATE_LIMIT_WINDOW_SECONDS", 0)
    features = (await checks_of(command, "g-1", proxy)).features
    proxy.reject_publishes.append(ReasonCode.QUOTA_EXCEEDED)
    assert (await features.retained()).result is Result.PASSED
    assert (await features.rates()).result is Result.FAILED


async def test_will_check_passes_when_the_broker_delivers_the_will(
    command: Command, embedded_broker: StartBroker
) -> None:
    # The will comes from another connection, so it is not ordered with this one's requests.
    features = (await checks_of(command, "g-1", embedded_broker(tls=False), client_type=Client)).features
    await features.retained()
    assert (await features.wills()).result is Result.PASSED
