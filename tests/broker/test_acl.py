"""The ACL file is parsed as in Mosquitto, rendered with least privilege, and enforced alike by both brokers."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path

import pytest

from fleetfed.broker.acl import Access, load_acl, parse_acl
from fleetfed.broker.config import BrokerConfig
from fleetfed.broker.inventory import BrokerMember, Inventory
from fleetfed.broker.render import render_acl
from fleetfed.shared.errors import ConfigError
from fleetfed.shared.wire.topics import MemberKind
from tests.broker.certificates import Authority
from tests.broker.conftest import KINDS, Running, serve

NODES = {"_": "c-main", "north": "g-north", "south": "g-south"}
LISTED = Inventory(
    fleet="demo",
    sites=NODES,
    operators=("o-alice",),
    members={
        "g-north": BrokerMember(MemberKind.GATEWAY, "_"),
        "g-south": BrokerMember(MemberKind.GATEWAY, "_"),
        "d-1": BrokerMember(MemberKind.DEVICE, "north"),
        "d-2": BrokerMember(MemberKind.DEVICE, "north"),
        "d-3": BrokerMember(MemberKind.DEVICE, "south"),
    },
)
OPEN = replace(
    LISTED, members={name: each for name, each in LISTED.members.items() if each.kind is not MemberKind.DEVICE}
)

# Columns: user, topic, may write, may read; True and False apply to both inventories.
MATRIX = [
    ("d-1", "ff1/demo/north/d/d-1/up/update", True, False),
    ("d-1", "ff1/demo/north/d/d-1/up/state", True, False),
    ("d-1", "ff1/demo/north/d/d-1/up/anything", False, False),
    ("d-1", "ff1/demo/north/d/d-1/up/propose", False, False),
    ("d-1", "ff1/demo/north/d/d-1/dn/receipt", False, True),
    ("d-1", "ff1/demo/north/d/d-2/up/update", False, False),
    ("d-1", "ff1/demo/north/d/d-2/dn/receipt", False, False),
    ("d-1", "ff1/demo/south/d/d-3/up/update", False, False),
    ("d-1", "ff1/demo/north/b/plan", False, True),
    ("d-1", "ff1/demo/north/b/blob/00112233445566778899aabbccddeeff/0", False, True),
    ("d-1", "ff1/demo/_/g/g-north/up/reveal", False, False),
    ("d-1", "ff1/demo/_/o/o-alice/up/req", False, False),
    ("d-1", "ff1/other/north/d/d-1/up/update", False, False),
    ("d-1", "$SYS/broker/clients/connected", False, False),
    ("g-north", "ff1/demo/north/d/d-1/up/update", False, True),
    ("g-north", "ff1/demo/north/d/d-1/dn/receipt", True, False),
    ("g-north", "ff1/demo/north/g/g-below/up/reveal", False, True),
    ("g-north", "ff1/demo/north/b/plan", True, True),
    ("g-north", "ff1/demo/south/b/plan", False, False),
    ("g-north", "ff1/demo/south/d/d-3/up/update", False, False),
    ("g-north", "ff1/demo/south/d/d-3/dn/receipt", False, False),
    ("g-north", "ff1/demo/_/g/g-north/up/reveal", True, False),
    ("g-north", "ff1/demo/_/g/g-north/dn/receipt", False, True),
    ("g-north", "ff1/demo/_/g/g-south/up/reveal", False, False),
    ("g-north", "ff1/demo/_/b/plan", False, True),
    ("g-north", "$SYS/broker/clients/connected", False, True),
    ("c-main", "ff1/demo/_/g/g-north/up/reveal", False, True),
    ("c-main", "ff1/demo/_/g/g-north/dn/receipt", True, False),
    ("c-main", "ff1/demo/_/b/plan", True, True),
    ("c-main", "ff1/demo/_/o/o-alice/up/req", False, True),
    ("c-main", "ff1/demo/_/o/o-alice/dn/res", True, False),
    ("c-main", "ff1/demo/north/d/d-1/dn/receipt", False, False),
    ("o-alice", "ff1/demo/_/o/o-alice/up/req", True, False),
    ("o-alice", "ff1/demo/_/o/o-alice/dn/res", False, True),
    ("o-alice", "ff1/demo/_/o/o-bob/dn/res", False, False),
    ("o-alice", "ff1/demo/_/b/status", False, True),
    ("o-alice", "ff1/demo/_/b/plan", False, True),
    ("o-alice", "ff1/demo/_/g/g-north/dn/commit", False, False),
    ("d-1", "ff1/demo/_/b/plan", False, False),
    ("d-1", "ff1/demo/north/g/d-1/up/state", False, False),
    ("o-alice", "ff1/demo/north/d/o-alice/up/update", False, False),
    ("d-9", "ff1/demo/_/b/plan", False, False),
]
# Patterns cannot withhold these, exact blocks can.
ONLY_OPEN = [
    ("d-1", "ff1/demo/south/b/plan", False, True),
    ("d-1", "ff1/demo/south/d/d-1/up/update", True, False),
    ("d-9", "ff1/demo/north/d/d-9/up/update", True, False),
]


@pytest.mark.long_cases
@pytest.mark.parametrize(("user", "topic", "write", "read"), MATRIX)
@pytest.mark.parametrize("inventory", [LISTED, OPEN], ids=["listed", "open"])
def test_rendered_acl_matches_the_permission_matrix(
    inventory: Inventory, user: str, topic: str, write: bool, read: bool
) -> None:
    acl = parse_acl(render_acl(inventory))
    for access, expected in ((Access.WRITE, write), (Access.READ, read)):
        assert acl.allows(access, topic, username=user, client_id=user) is expected, access


@pytest.mark.parametrize(("user", "topic", "write", "read"), ONLY_OPEN)
def test_exact_acl_denies_access_that_the_pattern_acl_grants(user: str, topic: str, write: bool, read: bool) -> None:
    patterns, exact = parse_acl(render_acl(OPEN)), parse_acl(render_acl(LISTED))
    for access, expected in ((Access.WRITE, write), (Access.READ, read)):
        assert patterns.allows(access, topic, username=user, client_id=user) is expected
        assert not exact.allows(access, topic, username=user, client_id=user)


@pytest.fixture(scope="module", params=KINDS)
def guarded(
    request: pytest.FixtureRequest, authority: Authority, tmp_path_factory: pytest.TempPathFactory
) -> Iterator[Running]:
    directory = tmp_path_factory.mktemp("guarded")
    acl = directory / "acl"
    acl.write_text(render_acl(LISTED))
    config = BrokerConfig(tls=authority.server_files(), acl_file=acl)
    with serve(request.param, config, authority, directory) as running:
        yield running


@pytest.mark.long
async def test_both_brokers_enforce_the_permission_matrix(guarded: Running) -> None:
    """Test live delivery, retained delivery and publishing under one file.

    A user with the right to write publishes a message; then every other user subscribes and must receive it or not.
    """
    users = sorted({user for user, *_ in MATRIX})
    clients = {user: await guarded.client(user, version=5) for user in users}
    checks = 0
    for user, topic, write, _ in MATRIX:
        if topic.startswith("$"):
            continue
        code = await clients[user].publish(topic, b"")
        assert (code != 0x87) is write, f"{user} writes {topic}: 0x{code:02x}"
        checks += 1
    writers = {topic: user for user, topic, write, _ in MATRIX if write}
    acl = parse_acl(render_acl(LISTED))
    for index, retain in enumerate((False, True)):
        for client in clients.values():
            assert await client.unsubscribe("#") == (0x11 if not index else 0,)
            if not retain:
                # Every subscription is granted; messages that the client may not read are left out at delivery.
                assert await client.subscribe("#") == (1,)
        for topic, writer in writers.items():
            assert await clients[writer].publish(topic, topic.encode(), retain=retain) in {0, 0x10}
        if retain:
            for client in clients.values():
                await client.subscribe("#")
        for user, client in clients.items():
            seen = {message.topic for message in await client.waiting()}
            allowed = {topic for topic in writers if acl.allows(Access.READ, topic, username=user, client_id=user)}
            assert seen == allowed, f"{user}, retained: {retain}"
            checks += len(writers)
    for topic, writer in writers.items():
        await clients[writer].publish(topic, b"", retain=True)
    for client in clients.values():
        await client.disconnect()
    assert checks >= 25


@pytest.mark.long_cases
async def test_denied_publish_on_mqtt_311_is_acknowledged_but_not_delivered(guarded: Running) -> None:
    watcher = await guarded.client("g-north")
    await watcher.subscribe("ff1/demo/north/d/+/up/+")
    device = await guarded.client("d-1")
    assert await device.publish("ff1/demo/north/d/d-2/up/update", b"forged") == 0
    assert await device.publish("ff1/demo/north/d/d-1/up/update", b"own") == 0
    assert (await watcher.message()).payload == b"own"
    assert await watcher.waiting() == []
    await watcher.disconnect()
    await device.disconnect()


@pytest.mark.long_cases
async def test_will_on_a_denied_topic_is_not_delivered(guarded: Running) -> None:
    from fleetfed_testing.mqtt.packets import WillMessage

    watcher = await guarded.client("g-north")
    await watcher.subscribe("ff1/demo/north/d/+/up/state")
    dying = await guarded.client(
        "d-1", will=WillMessage(topic="ff1/demo/north/d/d-2/up/state", payload=b"forged", qos=1)
    )
    dying.abort()
    dying = await guarded.client("d-1", will=WillMessage(topic="ff1/demo/north/d/d-1/up/state", payload=b"lost", qos=1))
    dying.abort()
    assert (await watcher.message()).payload == b"lost"
    assert await watcher.waiting() == []
    await watcher.disconnect()


async def test_acl_reload_applies_to_existing_connections(guarded: Running) -> None:
    config = guarded.broker._config
    assert config.acl_file is not None
    before = config.acl_file.read_text()
    device = await guarded.client("d-1", version=5)
    topic = "ff1/demo/north/d/d-1/up/update"
    assert await device.publish(topic) != 0x87
    try:
        config.acl_file.write_text(before.replace("topic write ff1/demo/north/d/d-1/up/update\n", ""))
        guarded.reload()
        for _ in range(100):
            if await device.publish(topic) == 0x87:
                break
            await device.ping()
        else:
            pytest.fail("the old rules still hold")
    finally:
        config.acl_file.write_text(before)
        guarded.reload()
    await device.disconnect()


# ---------------------------------------------------------------------------------------------- the format


def allows(text: str, access: Access, topic: str, *, username: str | None = "u", client_id: str = "u") -> bool:
    return parse_acl(text).allows(access, topic, username=username, client_id=client_id)


def test_acl_denies_access_by_default() -> None:
    assert not allows("", Access.READ, "a")
    assert not allows("user v\ntopic a\n", Access.READ, "a")


def test_rules_before_the_first_user_line_apply_only_to_anonymous_clients() -> None:
    text = "topic read a\nuser u\ntopic read b\n"
    assert allows(text, Access.READ, "a", username=None)
    assert not allows(text, Access.READ, "a")
    assert allows(text, Access.READ, "b")


def test_topic_rule_without_access_type_grants_read_and_write() -> None:
    assert allows("user u\ntopic a/b\n", Access.WRITE, "a/b")
    assert allows("user u\ntopic a/b\n", Access.READ, "a/b")


def test_deny_rule_overrides_earlier_grants_and_patterns() -> None:
    text = "user u\ntopic readwrite a/#\ntopic deny a/secret\npattern readwrite a/#\n"
    assert allows(text, Access.READ, "a/x")
    assert not allows(text, Access.READ, "a/secret")
    assert allows(text, Access.READ, "a/secret", username="v", client_id="v")


def test_a_topic_may_contain_spaces() -> None:
    assert allows("user u\ntopic read a b/c\n", Access.READ, "a b/c")


def test_pattern_rules_substitute_username_and_client_id() -> None:
    text = "pattern write %u/%c/x\n"
    assert allows(text, Access.WRITE, "u/i/x", client_id="i")
    assert not allows(text, Access.WRITE, "u/u/x", client_id="i")
    assert not allows(text, Access.WRITE, "/i/x", username=None, client_id="i")


def test_client_name_cannot_inject_wildcards_or_placeholders_into_a_pattern() -> None:
    text = "pattern read a/%u\npattern read b/%u/%c\n"
    assert not allows(text, Access.READ, "a/x", username="+", client_id="i")
    assert not allows(text, Access.READ, "a/x", username="x", client_id="#")
    assert not allows(text, Access.READ, "b/i/i", username="%c", client_id="i")


def test_system_topics_are_read_only_and_need_their_own_line() -> None:
    assert not allows("user u\ntopic readwrite #\n", Access.READ, "$SYS/broker/uptime")
    assert allows("user u\ntopic readwrite $SYS/#\n", Access.READ, "$SYS/broker/uptime")
    assert not allows("user u\ntopic readwrite $SYS/#\n", Access.WRITE, "$SYS/broker/uptime")


@pytest.mark.parametrize(
    ("text", "line"),
    [("nonsense a\n", 1), ("user\n", 1), ("user u\ntopic\n", 2), ("\n# c\ntopic wrong a\n", 3), ("pattern\n", 1)],
)
def test_invalid_acl_line_is_reported_with_its_line_number(text: str, line: int) -> None:
    with pytest.raises(ConfigError, match=f"acl:{line}:"):
        parse_acl(text)


def test_missing_acl_file_raises_config_error(tmp_path: Path) -> None:
    with pytest.raises(ConfigError, match="ACL file"):
        load_acl(tmp_path / "none")
