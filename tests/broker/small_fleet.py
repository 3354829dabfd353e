"""A small inventory, and the topics that Mosquitto's access list grants its members."""

from __future__ import annotations

import itertools

from fleetfed.broker.acl import Access, parse_acl
from fleetfed.broker.inventory import BrokerMember, Inventory
from fleetfed.broker.render import render_acl
from fleetfed.shared.wire.topics import MemberKind

FLEET = Inventory(
    fleet="demo",
    sites={"_": "c-main", "north": "g-north"},
    operators=("o-alice",),
    members={
        "g-north": BrokerMember(MemberKind.GATEWAY, "_"),
        "d-1": BrokerMember(MemberKind.DEVICE, "north"),
        "d-2": BrokerMember(MemberKind.DEVICE, "north"),
    },
)
NAMES = ["c-main", "g-north", "o-alice", "d-1", "d-2"]
BRANCHES = [("d", "d-1"), ("d", "d-2"), ("d", "d-12"), ("g", "g-north"), ("o", "o-alice")]
TOPICS = [
    *(
        f"ff1/{fleet}/{site}/{kind}/{name}/{direction}/{verb}"
        for fleet, site, (kind, name), direction, verb in itertools.product(
            ("demo", "demo2"), ("_", "north", "south"), BRANCHES, ("up", "dn"), ("state", "held", "update/more")
        )
    ),
    *(f"ff1/demo/{site}/b/{what}" for site in ("_", "north", "south") for what in ("plan", "blob/00ff/0")),
    "ff1/demo/north",
    "other",
    "ff1/demo/north/d/d-1",
]


def granted(name: str, access: Access) -> set[str]:
    acl = parse_acl(render_acl(FLEET))
    return {topic for topic in TOPICS if acl.allows(access, topic, username=name, client_id=name)}
