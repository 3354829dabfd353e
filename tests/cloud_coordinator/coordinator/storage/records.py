"""One record for each of the main tables."""

from __future__ import annotations

from fleetfed.cloud_coordinator.coordinator.machine.gateway_messages import UpdateHeader
from fleetfed.cloud_coordinator.coordinator.storage.tables import (
    ClipState,
    ExchangeRecord,
    Origin,
    RoundRecord,
    VersionRecord,
)
from fleetfed.shared.wire.blobs import make_publishable
from fleetfed.shared.wire.envelope import Digest, MessageId

REF = make_publishable(b"card").ref
VERSION = VersionRecord(
    version=1,
    parent=0,
    origin=Origin.PUBLISHED,
    name="m",
    sha256=b"s" * 32,
    size=100,
    file=b"f" * 32,
    card=b"c" * 32,
    card_ref=REF,
    full_ref=REF,
    metrics={"accuracy": 0.25},
    created=7,
    clips=ClipState(bits=4, clips=(0.5,)),
)
ROUND = RoundRecord(number=3, plan_hash=b"p" * 32, plan=b"plan", base=1, awaited=frozenset({"g"}), opened=1, expires=9)
MEMBER = UpdateHeader(device="d", site="s", message_id=MessageId(b"m" * 16), header=Digest(b"h" * 32), size=50)
EXCHANGE = ExchangeRecord(
    round=3,
    gateway="g",
    proposal_header=b"a" * 32,
    proposal=b"proposal",
    commit_header=b"b" * 32,
    commit=b"commit",
    members=(MEMBER,),
    declined={"busy": 2},
)
