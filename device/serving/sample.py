"""The random sample of an application's recent inputs, in the tables of its example store.

Each input draws a random rank, and the sample is the unexpired inputs with the lowest ranks. When one expires, its
successor must already be stored, or else the newest inputs would take its place. So time is divided into periods, and
an input is stored while it is in the sample of its own period and the later ones. That takes about 2.3 samples.

A label copies an input to the examples. The input keeps its place here, so labeling changes no other input's chance.
"""

from __future__ import annotations

import itertools
import sqlite3
from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Final, NamedTuple

import numpy as np

from fleetfed.device.serving import example_file
from fleetfed.device.serving.example_file import Example
from fleetfed.shared.data.formats import example_store
from fleetfed.shared.data.formats.retention import DatedRows

_PERIODS_PER_LIFETIME: Final = 5
"""More periods make the sample fairer after a burst, but store and write more inputs."""
_MAX_STORED_SAMPLES: Final = _PERIODS_PER_LIFETIME + 2
"""The unexpired inputs reach into one more period, and the requested ones are a sample of their own."""
_DATED_OFFERS: Final = DatedRows(table="offers", time="time", correction="time", clock="offers_clock")


class Offer(NamedTuple):
    """An offered input. A negative ``rank`` marks one that a person has requested. A stored one has no content here."""

    key: str
    time: float
    rank: float
    size: int
    arrays: bytes = b""
    preview: bytes = b""


@dataclass(frozen=True, slots=True)
class Limits:
    """The limits of a sample, as `Examples` describes them."""

    size: int = 100
    days: float = 30.0
    mib: float = 128.0

    @classmethod
    def read(cls, connection: sqlite3.Connection) -> Limits:
        """Return the saved limits. An input expires no later than it would with a label."""
        query = "SELECT sample_size, sample_days, keep_days, sample_mib FROM retention"
        size, days, keep_days, mib = connection.execute(query).fetchone()
        return cls(size, min(days, keep_days or days), mib)

    @property
    def seconds(self) -> float:
        """The age at which an input expires."""
        return self.days * 86_400

    @property
    def sample_bytes(self) -> float:
        """The bytes that one sample may take."""
        return self.mib * (1 << 20) / _MAX_STORED_SAMPLES

    def period(self, time: float) -> int:
        """Return the number of the period at a Unix time."""
        return int(time * _PERIODS_PER_LIFETIME // self.seconds)

    def lowest(self, offers: Iterable[Offer]) -> list[Offer]:
        """Return the offers of the lowest ranks that fit into one sample."""
        ranked = sorted(offers, key=lambda offer: offer.rank)[: self.size]
        totals = itertools.accumulate(offer.size for offer in ranked)
        return [offer for offer, total in zip(ranked, totals, strict=True) if total <= self.sample_bytes]

    def to_store(self, offers: Sequence[Offer], now: float) -> set[Offer]:
        """Return the offers that are in the sample, or may get into it when older ones expire."""
        kept = set(self.lowest(offer for offer in offers if offer.rank < 0))
        current = self.period(now)

        def age(offer: Offer) -> int:
            # A wrong clock must not add periods.
            return min(max(current - self.period(offer.time), 0), _PERIODS_PER_LIFETIME)

        sample: list[Offer] = []
        for _, period in itertools.groupby(sorted((each for each in offers if each.rank >= 0), key=age), age):
            sample = self.lowest([*sample, *period])
            kept.update(sample)
        return kept

    def threshold(self, offers: Iterable[Offer], now: float) -> float:
        """Return the rank from which a new input would not be stored."""
        current = self.period(now)
        sample = self.lowest(offer for offer in offers if offer.rank >= 0 and self.period(offer.time) >= current)
        has_room = not sample or sum(offer.size for offer in (*sample, sample[-1])) <= self.sample_bytes
        return 1.0 if has_room and len(sample) < self.size else sample[-1].rank


def _stored(connection: sqlite3.Connection) -> list[Offer]:
    query = "SELECT key, time, rank, length(arrays) + length(preview) FROM offers"
    return [Offer(*row) for row in connection.execute(query)]


def update(connection: sqlite3.Connection, new: Sequence[Offer], now: float) -> float:
    """Store new offers, delete those that are expired or displaced, and return the `Limits.threshold`.

    Nothing is written unless the sample changes.
    """
    limits = Limits.read(connection)
    stored = _stored(connection)
    kept = limits.to_store([*stored, *new], now)
    rows = [(offer.key, offer.time, offer.rank, offer.arrays, offer.preview) for offer in new if offer in kept]
    if rows or any(offer.time < now - limits.seconds for offer in stored):
        example_file.expire_rows(connection, _DATED_OFFERS, limits.seconds, now)
    connection.executemany("DELETE FROM offers WHERE key = ?", [(each.key,) for each in stored if each not in kept])
    connection.executemany("INSERT INTO offers (key, time, rank, arrays, preview) VALUES (?, ?, ?, ?, ?)", rows)
    return limits.threshold(kept, now)


def follow_examples(connection: sqlite3.Connection) -> None:
    """Delete the input and the preview of each deleted example."""
    orphans = "FROM labeled_offers WHERE example NOT IN (SELECT id FROM examples)"
    connection.execute(f"DELETE FROM offers WHERE key IN (SELECT key {orphans})")  # noqa: S608 - constants
    connection.execute(f"DELETE {orphans}")


def unlabeled(connection: sqlite3.Connection, now: float) -> list[Offer]:
    """Return the requested inputs, newest first, and then the sample in random order, without the labeled ones."""
    limits = Limits.read(connection)
    offers = [offer for offer in _stored(connection) if offer.time >= now - limits.seconds]
    shown = limits.lowest(each for each in offers if each.rank < 0) + limits.lowest(e for e in offers if e.rank >= 0)
    labeled = {key for (key,) in connection.execute("SELECT key FROM labeled_offers")}
    return [offer for offer in shown if offer.key not in labeled]


def label(connection: sqlite3.Connection, directory: Path, key: str, targets: Example, now: float) -> int | None:
    """Label an input, or correct its label. Return the example's id, or None if the input is no longer stored."""
    if labeled := connection.execute("SELECT example FROM labeled_offers WHERE key = ?", (key,)).fetchone():
        return relabel(connection, directory, labeled[0], targets)
    oldest = now - Limits.read(connection).seconds
    query = "SELECT time, arrays, preview FROM offers WHERE key = ? AND time >= ?"
    if (row := connection.execute(query, (key, oldest)).fetchone()) is None:
        return None
    offered_at, arrays, preview = row
    if "sample_weight" in (example_file.latest(connection) or ()):
        targets = {"sample_weight": np.array(1, np.float32)} | targets
    example_id = example_file.insert(connection, directory, [example_store.unpack(arrays) | targets], offered_at)
    connection.execute("INSERT INTO labeled_offers VALUES (?, ?, ?)", (example_id, key, preview))
    return example_id


def relabel(connection: sqlite3.Connection, directory: Path, example_id: int, targets: Example) -> int | None:
    """Replace an example's targets, and return its new id, by which a device sees the change; None if it is gone."""
    if (row := connection.execute("SELECT time, arrays FROM examples WHERE id = ?", (example_id,)).fetchone()) is None:
        return None
    connection.execute("DELETE FROM examples WHERE id = ?", (example_id,))
    arrays = {name: x for name, x in example_store.unpack(row[1]).items() if not example_file.is_label(name)}
    new_id = example_file.insert(connection, directory, [arrays | targets], row[0])
    connection.execute("UPDATE labeled_offers SET example = ? WHERE example = ?", (new_id, example_id))
    return new_id


def unlabel(connection: sqlite3.Connection, example_id: int) -> None:
    """Delete the example that `label` has added. Its input is unlabeled again, if it is still in the sample."""
    connection.execute("DELETE FROM labeled_offers WHERE example = ?", (example_id,))
    connection.execute("DELETE FROM examples WHERE id = ?", (example_id,))
