"""RabbitMQ's definitions grant exactly what Mosquitto's access list grants."""

from __future__ import annotations

import itertools
import json
import re
from typing import Any

import pytest

from fleetfed.broker.acl import Access
from fleetfed.broker.rabbitmq import render_definitions
from fleetfed.shared.mqtt.slots import slot_names
from tests.broker.small_fleet import FLEET, NAMES, TOPICS, granted


def definitions() -> dict[str, Any]:
    """Return the definitions after RabbitMQ has loaded all files."""
    tables: dict[str, Any] = {}
    for text in render_definitions(FLEET).values():
        tables |= json.loads(text)
    return tables


@pytest.mark.parametrize("name", NAMES)
def test_rabbitmq_grants_the_same_permissions_as_the_acl(name: str) -> None:
    tables = definitions()
    (permissions,) = [row for row in tables["topic_permissions"] if row["user"] == name]
    for access, key in ((Access.READ, "read"), (Access.WRITE, "write")):
        rule = re.compile(permissions[key])
        assert {topic for topic in TOPICS if rule.search(topic.replace("/", "."))} == granted(name, access)


def test_rabbitmq_denies_access_to_session_queues_of_other_users() -> None:
    tables = definitions()
    rules = {row["user"]: row for row in tables["permissions"]}
    for name, other in itertools.product(("d-1", "g-north"), ("d-1", "d-2", "d-12", "g-north", "xd-1")):
        for right in ("configure", "read", "write"):
            assert bool(re.search(rules[name][right], f"mqtt-subscription-{other}qos1")) == (name == other)
    assert not re.search(rules["d-1"]["read"], "amqXtopic")
    assert not re.search(rules["d-1"]["configure"], "amq.topic")
    assert all(not row["password_hash"] for row in tables["users"]), "nobody logs in with a password"


def test_rabbitmq_loads_topic_permissions_before_granting_access() -> None:
    """RabbitMQ loads files by name, and allows every topic to a user without topic permissions."""
    first, second = (json.loads(text) for _, text in sorted(render_definitions(FLEET).items()))
    names = {*NAMES, *slot_names("o-alice")}
    assert {row["user"] for row in first["topic_permissions"]} == {row["name"] for row in first["users"]} == names
    assert "permissions" not in first
    assert {row["user"] for row in second["permissions"]} == names


def test_rabbitmq_denies_wildcard_filters_wider_than_the_grant() -> None:
    """A subscription is checked as written, and `#` matches any number of levels."""
    tables = definitions()
    (permissions,) = [row for row in tables["topic_permissions"] if row["user"] == "g-north"]
    assert re.search(permissions["read"], "ff1.demo.north.d.*.up.state")
    for sly in ("ff1.demo.north.d.#.up.state", "ff1.demo.north.d.#", "#", "ff1.demo.*.d.*.up.state"):
        assert not re.search(permissions["read"], sly), sly
