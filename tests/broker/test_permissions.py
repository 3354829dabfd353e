"""The topics that each identity may read and write, from which every broker's rules derive."""

from __future__ import annotations

from dataclasses import replace

import pytest

from fleetfed.broker.acl import Access
from fleetfed.broker.inventory import Inventory
from fleetfed.broker.permissions import permissions
from fleetfed.broker.topic_filter import topic_matches
from fleetfed.shared.mqtt.slots import slot_names
from tests.broker.small_fleet import FLEET


def who_may(access: Access, topic: str, inventory: Inventory = FLEET) -> set[str]:
    return {
        name
        for name, rules in permissions(inventory).items()
        if any(rule.access in (access, Access.READWRITE) and topic_matches(rule.topic_filter, topic) for rule in rules)
    }


ALICE = {"o-alice", *slot_names("o-alice")}


@pytest.mark.parametrize(
    ("topic", "writers", "readers"),
    [
        ("ff1/demo/north/d/d-1/up/update", {"d-1"}, {"g-north"}),
        ("ff1/demo/north/d/d-1/dn/receipt", {"g-north"}, {"d-1"}),
        ("ff1/demo/north/b/plan", {"g-north"}, {"g-north", "d-1", "d-2"}),
        ("ff1/demo/_/b/plan", {"c-main"}, {"c-main", "g-north", *ALICE}),
        ("ff1/demo/_/o/o-alice/up/req", ALICE, {"c-main"}),
        ("ff1/other/north/b/plan", set(), set()),
        ("$SYS/broker/uptime", set(), {"c-main", "g-north"}),
    ],
)
def test_each_topic_has_only_the_writers_and_readers_that_need_it(
    topic: str, writers: set[str], readers: set[str]
) -> None:
    assert (who_may(Access.WRITE, topic), who_may(Access.READ, topic)) == (writers, readers)


def test_only_operators_and_viewers_read_or_request_json() -> None:
    fleet = replace(FLEET, operators=("o-alice", "bob", "keys"), viewers=("bob",), key_publishers=("keys",))
    bob = {"bob", *slot_names("bob")}
    for topic in ("ff1/demo/_/json/default/status", "ff1/demo/_/json/camera/event"):
        assert (who_may(Access.WRITE, topic, fleet), who_may(Access.READ, topic, fleet)) == ({"c-main"}, ALICE | bob)
    assert who_may(Access.WRITE, "ff1/demo/_/o/bob/up/json", fleet) == bob
    assert who_may(Access.READ, "ff1/demo/_/o/bob/dn/reply-1", fleet) == bob
    assert not who_may(Access.WRITE, "ff1/demo/_/o/keys/up/json", fleet)
