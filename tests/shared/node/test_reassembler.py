from __future__ import annotations

import os

import pytest
from fleetfed_testing.signed_fleet import T0, SignedFleet

from fleetfed.shared.errors import RejectReason, RemoteProtocolError
from fleetfed.shared.node.reassembler import (
    STALE_MESSAGE_MS,
    CompleteMessage,
    IncompleteMessage,
    MessageReassembler,
    RejectedMessage,
    RepeatedMessage,
)
from fleetfed.shared.trust.certificates import Certificate
from fleetfed.shared.trust.signer import SignedMessage
from fleetfed.shared.trust.verifier import Verifier
from fleetfed.shared.wire.chunks import inquiry, split
from fleetfed.shared.wire.envelope import Digest, MessageKind, SignedHeader
from fleetfed.shared.wire.limits import CHUNK_DATA_BYTES

SIZE = 300_000


class Site:
    """Two devices that send to one reassembler, and what it has accepted."""

    def __init__(self) -> None:
        self.fleet = SignedFleet()
        self.accepted: set[Digest] = set()
        self.reassembler = MessageReassembler(
            MessageKind.UPDATE,
            Verifier(self.fleet.name, self.fleet.authority.public),
            admit=self.admit,
            budget_bytes=2 * SIZE,
            recall=lambda _, header: True if header.hash in self.accepted else None,
        )

    def admit(self, header: SignedHeader, certificate: Certificate, now: int) -> bool:
        if certificate.id == "d-banned":
            raise RemoteProtocolError(RejectReason.QUARANTINED)
        return header.hash not in self.accepted

    def message(self, device: str, *, size: int = SIZE, lifetime: int = 0) -> SignedMessage:
        return self.fleet.signer(device).sign(MessageKind.UPDATE, os.urandom(size), now=T0, lifetime=lifetime)

    def feed(self, device: str, message: SignedMessage, *chunks: int, now: int = T0) -> object:
        frames = split(message.id, message.encode())
        results = [self.reassembler.feed(device, frames[at], now) for at in chunks or range(len(frames))]
        assert results[:-1] == [None] * (len(results) - 1)
        return results[-1]


@pytest.fixture
def site() -> Site:
    return Site()


def test_reassembler_accepts_one_message_per_member_at_a_time(site: Site) -> None:
    first = site.message("d-1")
    whole = site.feed("d-1", first)
    assert isinstance(whole, CompleteMessage)
    assert (whole.header.hash, bytes(whole.body), whole.certificate.id) == (first.header.hash, first.body, "d-1")
    assert site.reassembler.reserved == 0
    second = site.message("d-1")
    assert site.feed("d-1", second) is None
    site.reassembler.done("d-1")
    assert isinstance(site.feed("d-1", second), CompleteMessage)


def test_accepted_message_is_recognized_as_duplicate_after_expiry(site: Site) -> None:
    message = site.message("d-1", lifetime=1000)
    site.accepted.add(message.header.hash)
    for now in (T0, T0 + 2000):
        again = site.feed("d-1", message, 0, now=now)
        assert isinstance(again, RepeatedMessage)
        assert again.header.hash == message.header.hash


def test_only_an_authenticated_sender_gets_a_receipt(site: Site) -> None:
    banned = site.message("d-banned")
    assert site.feed("d-banned", banned, 0) == RejectedMessage(RejectReason.QUARANTINED, "", banned.header)
    stolen = site.feed("d-1", site.message("d-2"), 0)
    assert isinstance(stolen, RejectedMessage)
    assert (stolen.reason, stolen.header) == (RejectReason.WRONG_SENDER, None)


@pytest.mark.parametrize("later", [STALE_MESSAGE_MS + 1, -3_600_000])
def test_new_message_is_rejected_as_overloaded_until_memory_is_free(site: Site, later: int) -> None:
    for device in ("d-1", "d-2"):
        # The header takes some bytes more, so the budget has room for one message only.
        last = site.feed(device, site.message(device), 0)
    assert isinstance(last, RejectedMessage)
    assert last.reason is RejectReason.OVERLOADED
    assert last.header is not None
    assert site.feed("d-2", site.message("d-2"), 0, now=T0 + later) is None
    assert SIZE < site.reassembler.reserved < 2 * SIZE


def test_inquiry_reports_progress_without_disrupting_reassembly(site: Site) -> None:
    old, new = site.message("d-1"), site.message("d-1")
    site.accepted.add(old.header.hash)
    assert site.reassembler.feed("d-1", inquiry(new.encode()), T0) == IncompleteMessage(new.header, 0)
    assert site.reassembler.reserved == 0
    site.feed("d-1", new, 0, 2)
    assert site.reassembler.feed("d-1", inquiry(old.encode()), T0) == RepeatedMessage(old.header)
    assert site.reassembler.feed("d-1", inquiry(new.encode()), T0) == IncompleteMessage(new.header, CHUNK_DATA_BYTES)
    assert isinstance(site.feed("d-1", new, 1), CompleteMessage)


@pytest.mark.parametrize("forgery", ["garbage", "short", "long", "changed copy"])
def test_unverified_chunk_leaves_the_message_in_progress_intact(site: Site, forgery: str) -> None:
    real = site.message("d-1")
    short = site.message("d-2", size=10)
    long = site.message("d-2")
    frames = {
        "garbage": b"garbage",
        "short": split(short.id, short.encode())[0],
        "long": split(long.id, long.encode())[0],
        "changed copy": split(real.id, bytes(len(real.encode())))[1],
    }
    site.feed("d-1", real, 0, 1)
    site.reassembler.feed("d-1", frames[forgery], T0)
    complete = site.feed("d-1", real, 2)
    assert isinstance(complete, CompleteMessage)
    assert bytes(complete.body) == real.body


def test_next_message_of_a_member_takes_the_room_of_its_incomplete_one(site: Site) -> None:
    site.feed("d-1", site.message("d-1"), 0)
    assert isinstance(site.feed("d-1", site.message("d-1")), CompleteMessage)
