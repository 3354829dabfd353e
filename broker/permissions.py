"""The topics that each identity of an inventory may read and write. Every broker's access rules derive from these.

A member writes to topics under its own id, and reads its own incoming messages and its site's broadcasts. A site's node
reads its members' messages, answers them, and is the only publisher of the site's broadcasts. Operators have their own
topics at the coordinator's site. All other access is rejected.

Topics that a member may write are listed one by one, so that it cannot fill the broker with retained messages on unused
topics. Its read rules can use wildcards, because only its node writes to those topics.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable
from typing import Final

from fleetfed.broker.acl import Access, AclRule
from fleetfed.broker.inventory import Inventory
from fleetfed.shared.mqtt.slots import slot_names
from fleetfed.shared.wire.topics import (
    CLOUD_SITE,
    CONTROL_BROADCASTS,
    Broadcast,
    Direction,
    JsonTopic,
    MemberKind,
    Verb,
    verbs,
)

_PER_TASK_BROADCASTS: Final = (Broadcast.STATUS, Broadcast.MODEL)
_VIEWER_BROADCASTS: Final = (
    *CONTROL_BROADCASTS,
    *_PER_TASK_BROADCASTS,
    *(f"+/{broadcast}" for broadcast in _PER_TASK_BROADCASTS),
    "blob/#",
)
"""Viewers cannot read plans, because the range of a histogram reveals the mean and the variance of the devices' data.
"""


def permissions(inventory: Inventory) -> dict[str, list[AclRule]]:
    """Return the rules of every identity that has access, by its TLS name; topics include the inventory's prefix."""
    users: defaultdict[str, list[AclRule]] = defaultdict(list)
    for site, node in sorted(inventory.sites.items()):
        root = inventory.root(site)
        kinds = tuple(MemberKind) if site == CLOUD_SITE else (MemberKind.DEVICE, MemberKind.GATEWAY)
        # A gateway subscribes with `+` for the member kind. RabbitMQ needs a rule that covers this filter.
        read = kinds if site == CLOUD_SITE else ("+",)
        users[node] += [AclRule(Access.READ, f"{root}/{kind}/+/{Direction.UP}/+") for kind in read]
        users[node] += [AclRule(Access.WRITE, f"{root}/{kind}/+/{Direction.DOWN}/+") for kind in kinds]
        users[node].append(AclRule(Access.READWRITE, f"{root}/b/#"))
        if site == CLOUD_SITE:
            users[node] += [AclRule(Access.WRITE, f"{root}/json/+/{topic}") for topic in JsonTopic]
    for rules in users.values():
        rules.append(AclRule(Access.READ, "$SYS/broker/#"))
    for name, member in inventory.members.items():
        users[name] += member_rules(inventory.root(member.site), member.kind, name)
    limited: dict[str, Iterable[str]] = dict.fromkeys(inventory.viewers, _VIEWER_BROADCASTS)
    limited |= dict.fromkeys(inventory.key_publishers, CONTROL_BROADCASTS)
    for name in inventory.operators:
        root = inventory.root(CLOUD_SITE)
        rules = member_rules(root, MemberKind.OPERATOR, name, limited.get(name, ("#",)))
        if name in inventory.key_publishers:
            # A key publisher must not see the status, which the coordinator gives to any sender of a JSON request.
            rules = [rule for rule in rules if not rule.topic_filter.endswith(f"/{Verb.JSON_REQUEST}")]
        else:
            rules.append(AclRule(Access.READ, f"{root}/json/#"))
        for user in (name, *slot_names(name)):
            users[user] += rules
    return dict(users)


def member_rules(root: str, kind: MemberKind, name: str, broadcasts: Iterable[str] = ("#",)) -> list[AclRule]:
    """Return the rules of one member of the site at ``root``; ``name`` is its id, or a placeholder like ``%u``."""
    member_root = f"{root}/{kind}/{name}"
    rules = [AclRule(Access.WRITE, f"{member_root}/{Direction.UP}/{verb}") for verb in verbs(kind, Direction.UP)]
    rules.append(AclRule(Access.READ, f"{member_root}/{Direction.DOWN}/+"))
    rules += [AclRule(Access.READ, f"{root}/b/{broadcast}") for broadcast in broadcasts]
    return rules
