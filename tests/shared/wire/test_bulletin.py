from __future__ import annotations

import random

import pytest
from fleetfed_testing.signed_fleet import SignedFleet

from fleetfed.shared.errors import RejectReason, RemoteProtocolError
from fleetfed.shared.wire import limits
from fleetfed.shared.wire.bulletin import MAX_INLINE_PATCH_BYTES, Bulletin, MessageCache
from fleetfed.shared.wire.messages import TrainingFor

FLEET = SignedFleet()
MANIFESTS = FLEET.manifest(1), FLEET.manifest(2)


def plan(round_: int, labels: int = 0) -> bytes:
    """Return a plan with about 200 incompressible bytes of settings for each of ``labels``."""
    rng = random.Random(0)
    training = tuple(TrainingFor(labels={"kind": rng.randbytes(200).hex()}) for _ in range(labels))
    return FLEET.plan(round_, training_for=training)[1].encode()


def test_unchanged_settings_and_messages_are_sent_once() -> None:
    gateway, device = MessageCache(), MessageCache()
    first, second = (gateway.write([MANIFESTS[0], plan(round_, labels=20)]).encode() for round_ in (1, 2))
    assert len(first) > 4000
    assert len(second) < 200
    for payload in (first, second):
        device.read(Bulletin.decode(payload))
    assert device.messages == gateway.messages


def test_bulletin_after_a_missed_one_leaves_the_cache_unchanged() -> None:
    gateway, device = MessageCache(), MessageCache()
    first, _, third = (gateway.write([plan(round_)]) for round_ in (1, 2, 3))
    device.read(first)
    device.add(FLEET.plan(9, cohort=7)[1].encode())
    before = dict(device.messages)
    device.read(third)
    assert device.messages == before


def test_first_bulletin_after_gateway_restart_resynchronizes_the_cache() -> None:
    device, restarted = MessageCache(), MessageCache()
    device.read(MessageCache().write([MANIFESTS[0], plan(1)]))
    device.read(restarted.write([MANIFESTS[1], plan(2)]))
    assert device.messages == restarted.messages


def test_only_a_small_patch_is_included_and_only_once() -> None:
    gateway = MessageCache()
    assert [gateway.write([MANIFESTS[0], plan(round_)], patch=b"p").patch for round_ in (1, 2)] == [b"p", b""]
    assert gateway.write([MANIFESTS[1]], patch=bytes(MAX_INLINE_PATCH_BYTES + 1)).patch == b""


@pytest.mark.parametrize("limit", [64, 1024, 4096])
def test_a_bulletin_fits_the_brokers_limit_and_still_names_every_message(limit: int) -> None:
    gateway = MessageCache()
    bulletin = gateway.write([MANIFESTS[0], plan(1, labels=30)], patch=bytes(2000), limit=limit)
    assert len(bulletin.encode()) <= limit
    assert [gateway.has(entry) for entry in bulletin.entries] == [True, True]


@pytest.mark.parametrize(
    ("payload", "reason"),
    [
        (b"FFB1", RejectReason.MALFORMED),
        (b"FFB2\0", RejectReason.MALFORMED),
        (b"FFB1\5", RejectReason.MALFORMED),
        (b"FFB1\1\1tag!\0\0", RejectReason.MALFORMED),
        (b"FFB1\1\7tag!", RejectReason.TRUNCATED),
        (b"FFB1\1\7tag!\2\0x", RejectReason.TRUNCATED),
        pytest.param(b"FFB1\0" + bytes(limits.MAX_QUICK_TRANSFER_MESSAGE_BYTES), RejectReason.TOO_LARGE, id="large"),
    ],
)
def test_a_corrupt_bulletin_is_rejected(payload: bytes, reason: RejectReason) -> None:
    with pytest.raises(RemoteProtocolError) as caught:
        Bulletin.decode(payload)
    assert caught.value.reason is reason
