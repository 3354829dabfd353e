"""A download keeps its window, resumes, and tells a slow link from a lost chunk."""

from __future__ import annotations

import os
import random
import tempfile
from pathlib import Path

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from fleetfed.shared.errors import RejectReason, RemoteProtocolError
from fleetfed.shared.mqtt.download import INITIAL_CHUNK_TIMEOUT_MS, Download
from fleetfed.shared.system.blobstore import BlobStore
from fleetfed.shared.wire.blobs import make_publishable, part_count


class Link:
    """Records the requests of one download of ``raw``."""

    def __init__(self, directory: Path, raw: bytes, *, chunk: int, window: int = 2, have: tuple[int, ...] = ()) -> None:
        self.item, self.store = make_publishable(raw, chunk=chunk), BlobStore(directory)
        self.requests: list[tuple[str, object]] = []
        self.subscribed: set[int] = set()
        self.reports: list[object] = []
        for index in have:
            self.store.write_chunk(self.item.ref, index * chunk, self.item.chunk(index))
        self.download = Download(self.item.ref, self.store, self, on_progress=self.reports.append, window=window)

    def subscribe_chunk(self, digest: bytes, index: int) -> None:
        self.subscribed.add(index)
        self.requests.append(("subscribe", index))

    def unsubscribe_chunk(self, digest: bytes, index: int) -> None:
        self.subscribed.remove(index)

    def request_chunks(self, digest: bytes, missing: tuple[int, ...]) -> None:
        self.requests.append(("republish", missing))

    def probe(self, sent: int) -> None:
        self.requests.append(("probe", sent))

    def deliver(self, index: int, now: int) -> None:
        self.download.chunk(index, self.item.chunk(index), now)

    def take(self) -> list[tuple[str, object]]:
        taken, self.requests = self.requests, []
        return taken


@pytest.fixture
def link(tmp_path: Path) -> Link:
    """A download of four chunks that began at time 0."""
    link = Link(tmp_path, os.urandom(1000), chunk=300)
    link.download.begin(now=0)
    assert link.take() == [("subscribe", 0), ("subscribe", 1)]
    return link


@settings(max_examples=40, deadline=None)
@given(raw=st.binary(min_size=1, max_size=5000), chunk=st.integers(1, 700), seed=st.randoms(use_true_random=False))
def test_download_completes_with_reordered_and_duplicate_chunks(raw: bytes, chunk: int, seed: random.Random) -> None:
    with tempfile.TemporaryDirectory() as directory:
        link = Link(Path(directory), raw, chunk=chunk)
        order = list(range(part_count(link.item.ref))) * 2
        seed.shuffle(order)
        for index in order:
            link.deliver(index, now=0)
        assert link.download.complete
        assert link.store.unpack(link.item.ref) == raw


def test_forged_chunk_is_rejected_and_its_subscription_is_kept(link: Link) -> None:
    with pytest.raises(RemoteProtocolError) as caught:
        link.download.chunk(0, b"x" * 300, now=0)
    assert caught.value.reason is RejectReason.BODY_MISMATCH
    assert (link.subscribed, link.store.find_chunks(link.item.ref)) == ({0, 1}, ())


def test_a_download_keeps_its_window_and_resumes_where_it_stopped(tmp_path: Path) -> None:
    link = Link(tmp_path, os.urandom(2000), chunk=200, window=3, have=(0, 1))
    link.download.begin(now=0)
    assert link.subscribed == {2, 3, 4}
    while not link.download.complete:
        link.deliver(min(link.subscribed), now=1)
        assert len(link.subscribed) <= 3
    assert link.take() == [("subscribe", index) for index in range(2, part_count(link.item.ref))]
    assert link.subscribed == set()
    assert link.download.next_deadline() is None


def test_stalled_download_resubscribes_and_then_requests_republishing(link: Link) -> None:
    download = link.download
    download.timer(now=INITIAL_CHUNK_TIMEOUT_MS - 1)
    assert link.take() == []
    download.timer(now=INITIAL_CHUNK_TIMEOUT_MS)
    download.probed(INITIAL_CHUNK_TIMEOUT_MS, now=INITIAL_CHUNK_TIMEOUT_MS)
    assert link.take() == [("probe", INITIAL_CHUNK_TIMEOUT_MS), ("subscribe", 0), ("subscribe", 1)]
    assert download.next_deadline() == 3 * INITIAL_CHUNK_TIMEOUT_MS, "the patience doubles"
    download.timer(now=3 * INITIAL_CHUNK_TIMEOUT_MS)
    download.probed(3 * INITIAL_CHUNK_TIMEOUT_MS, now=3 * INITIAL_CHUNK_TIMEOUT_MS)
    assert link.take()[1] == ("republish", (0, 1, 2, 3))
    link.deliver(0, now=3 * INITIAL_CHUNK_TIMEOUT_MS)
    assert download.next_deadline() == 4 * INITIAL_CHUNK_TIMEOUT_MS


@pytest.mark.parametrize("chunk_time", [10, 4_000, 7_700, 31_000, 123_000])
def test_download_on_slow_link_requests_each_chunk_once_with_bounded_backlog(tmp_path: Path, chunk_time: int) -> None:
    link = Link(tmp_path, os.urandom(4000), chunk=200)
    download, now, requested = link.download, 0, []
    queue: list[tuple[int, str, int]] = []
    download.begin(now)
    while not download.complete:
        for kind, value in link.take():
            assert isinstance(value, int)
            requested += [value] if kind == "subscribe" else []
            queue.append(((queue[-1][0] if queue else now) + chunk_time * (kind == "subscribe"), kind, value))
        assert queue[-1][0] - now <= max(2 * chunk_time, 16_000)
        deadline = download.next_deadline()
        if deadline is not None and deadline < queue[0][0]:
            download.timer(now := deadline)
            continue
        now, kind, value = queue.pop(0)
        (download.probed if kind == "probe" else link.deliver)(value, now)
    assert requested == list(range(part_count(link.item.ref)))
    assert bool(link.reports) == (chunk_time > 10)


def test_download_on_busy_link_does_not_repeat_chunk_requests(link: Link) -> None:
    link.download.timer(now=5_000)
    link.download.probed(5_000, now=60_000)
    assert link.take() == [("probe", 5_000)]


def test_download_on_slow_link_waits_for_redelivery_after_reconnect(link: Link) -> None:
    link.deliver(0, now=30_000)
    link.download.cancel()
    link.download.begin(now=40_000)
    assert link.take() == []
    link.download.timer(now=45_000)
    link.download.probed(45_000, now=45_600)
    assert link.take() == [("probe", 45_000), ("subscribe", 1)], "the broker had lost the session"


def test_a_canceled_download_ends_its_subscriptions(link: Link) -> None:
    link.download.cancel()
    assert link.subscribed == set()
    assert link.download.next_deadline() is None
