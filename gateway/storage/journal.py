"""The gateway's journal of the open round: one SQLite file in WAL mode, with one fsync for many records.

The ``…_rows`` functions only build statements; `Journal.write` executes a batch of them in one transaction and returns
once it is durable. It may run in a different thread from the readers, which have their own connection. Bodies of
updates are kept only here, so that memory does not grow with the number of devices. When a round is over, its rows are
deleted, and only the results of its updates stay (`results`).

Bodies, and the secrets of a secure round, are deleted earlier, when the reveal is stored. Secrets are overwritten, and
the log that still has them is truncated, so that nobody can decrypt recorded messages with a stolen disk.
"""

from __future__ import annotations

import itertools
import json
import logging
import sqlite3
import tempfile
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, BinaryIO, Final, cast

from fleetfed.gateway import events as ev
from fleetfed.gateway.machine.state_machine import PreviousRound
from fleetfed.gateway.round.results import SiteResults
from fleetfed.gateway.round.saved_round import (
    AcceptedUpdate,
    ChildContribution,
    SavedRound,
    SentMessage,
    proposed_members,
)
from fleetfed.shared.errors import CorruptStateError, RemoteProtocolError, TooOldError
from fleetfed.shared.system.database import open_database, storage_errors, transaction
from fleetfed.shared.system.fatal import database_error
from fleetfed.shared.system.files import add_checksum, strip_checksum
from fleetfed.shared.wire.envelope import Digest, MessageId, decode_message, parse_header
from fleetfed.shared.wire.messages import Commit, Plan, Proposal
from fleetfed.shared.wire.quarantine import encode_quarantine, quarantined_by
from fleetfed.shared.wire.selection import narrow, split_fraction, with_site_fraction

_log = logging.getLogger(__name__)

_SCHEMA_SQL: Final = """
CREATE TABLE IF NOT EXISTS facts (name TEXT PRIMARY KEY, value BLOB NOT NULL) WITHOUT ROWID;
CREATE TABLE IF NOT EXISTS updates (message_id BLOB PRIMARY KEY, device TEXT NOT NULL UNIQUE, serial TEXT NOT NULL,
    hash BLOB NOT NULL, header BLOB NOT NULL, body BLOB NOT NULL, receipt BLOB NOT NULL,
    owner TEXT NOT NULL DEFAULT '');
CREATE TABLE IF NOT EXISTS declines (device TEXT PRIMARY KEY, reason TEXT NOT NULL);
CREATE TABLE IF NOT EXISTS children (gateway TEXT PRIMARY KEY, message_id BLOB NOT NULL, proposal BLOB NOT NULL,
    receipt BLOB NOT NULL, reveal_id BLOB, reveal BLOB, reveal_receipt BLOB,
    left_out TEXT NOT NULL DEFAULT '{}');
CREATE TABLE IF NOT EXISTS secrets (value BLOB NOT NULL);
"""
_FORMAT_VERSION: Final = 2
"""Additions to the schema do not change this version. A journal of another version is deleted, even mid-round."""
_PAGE_BYTES: Final = 32_768
_WAL_CHECKPOINT_BYTES: Final = 16 << 20
"""When the write-ahead log reaches this size, SQLite moves it into the database file."""
_FACTS_KEPT_AFTER_ROUND: Final = ("last_round", "last_hash", "results")
_WITHDRAWN_FACT_PREFIX: Final = "void:"
"""A message id in hex follows this prefix. The fact holds the reason why that accepted update was withdrawn."""
_HIGHEST_ROUND_FACT_PREFIX: Final = "counted:"
"""A coordinator's key in hex follows this prefix. The fact holds the highest round of that key's plans."""

Statement = tuple[str, tuple[object, ...]]
Rows = list[Statement]

# SQLite copies the pages of a statement that could fail halfway to a temporary file. OR ROLLBACK avoids that.
# A DELETE without WHERE rewrites the pages of a table even if it is empty.
_SET_FACT_SQL: Final = "INSERT OR REPLACE INTO facts (name, value) VALUES (?, ?)"
_DELETE_SECRETS_SQL: Final = "DELETE FROM secrets WHERE 1"
_INSERT_UPDATE_SQL: Final = (
    "INSERT OR ROLLBACK INTO updates (message_id, device, serial, hash, header, body, receipt, owner) "
    "VALUES (?, ?, ?, ?, ?, ?, ?, ?)"
)
_EXTRA_VALUES_SQL: Final = ", (?, ?, ?, ?, ?, ?, ?, ?)"
_UPDATES_PER_STATEMENT: Final = (32, 8, 2)
"""The numbers of rows that one INSERT may have. There are only a few, so that SQLite can reuse its statements."""


def round_rows(event: ev.StoreRound, *, secrets: bytes = b"", cosign: bytes = b"") -> Rows:
    """Return rows for a new round, with its secrets and its cosignature if the mode has them."""
    return [
        *_clear_round_rows(),
        (_SET_FACT_SQL, ("plan", event.raw)),
        (_SET_FACT_SQL, ("plan_hash", event.hash)),
        (_SET_FACT_SQL, ("sizes", json.dumps(event.sizes).encode())),
        (_SET_FACT_SQL, ("awaited", json.dumps([event.devices, event.gateways]).encode())),
        *level_rows(event.level),
        (_SET_FACT_SQL, ("last_round", _encode_round_number(event.round))),
        (
            _SET_FACT_SQL,
            (
                _HIGHEST_ROUND_FACT_PREFIX + parse_header(split_fraction(event.raw)[0]).fields.sender.hex(),
                str(event.round).encode(),
            ),
        ),
        *([("INSERT INTO secrets (value) VALUES (?)", (secrets,))] if secrets else []),
        *([(_SET_FACT_SQL, ("cosign", cosign))] if cosign else []),
        *([(_SET_FACT_SQL, ("quarantine", encode_quarantine(event.quarantined)))] if event.quarantined else []),
    ]


def level_rows(level: int) -> Rows:
    """Return rows for the gateway's height in the tree, which determines the round's deadline."""
    return fact_rows("level", str(level).encode())


def update_rows(event: ev.UpdateArrived, receipt: bytes) -> Rows:
    """Return rows for an accepted update and its receipt."""
    identity = event.message_id, event.member, str(event.serial), event.header
    return [(_INSERT_UPDATE_SQL, (*identity, event.payload.header, event.payload.body, receipt, event.owner))]


def decline_rows(event: ev.DeclineArrived) -> Rows:
    """Return rows for a device that declined."""
    return [("INSERT OR REPLACE INTO declines (device, reason) VALUES (?, ?)", (event.member, event.reason))]


def child_proposal_rows(event: ev.ChildProposalArrived, receipt: bytes) -> Rows:
    """Return rows for the proposal of a gateway below."""
    values = (event.member, event.message_id, event.raw, receipt)
    return [("INSERT INTO children (gateway, message_id, proposal, receipt) VALUES (?, ?, ?, ?)", values)]


def child_reveal_rows(event: ev.StoreChildReveal, receipt: bytes) -> Rows:
    """Return rows for the reveal of a gateway below."""
    reveal = event.reveal
    statement = "UPDATE children SET reveal_id = ?, reveal = ?, reveal_receipt = ?, left_out = ? WHERE gateway = ?"
    return [(statement, (reveal.message_id, reveal.raw, receipt, json.dumps(event.left_out), reveal.member))]


def fact_rows(name: str, value: bytes) -> Rows:
    """Return rows for one named value, such as ``proposal``, ``commit`` or ``reveal``; read it with `Journal.fact`."""
    return [(_SET_FACT_SQL, (name, value))]


def proposal_rows(event: ev.StoreProposal) -> Rows:
    """Return rows for this gateway's proposal; they replace each withdrawn update with the reason."""
    statements = fact_rows("proposal", event.raw)
    for message_id, reason in event.withdrawn.items():
        statements.append(("DELETE FROM updates WHERE message_id = ?", (message_id,)))
        statements += fact_rows(_WITHDRAWN_FACT_PREFIX + message_id.hex(), reason.encode())
    return statements


def reveal_rows(raw: bytes) -> Rows:
    """Return rows for this gateway's reveal; they delete bodies and secrets."""
    return [*fact_rows("reveal", raw), *_erase_secrets_rows()]


def done_rows() -> Rows:
    """Return rows that record that the tier above needs nothing more; they delete bodies and secrets."""
    return [*fact_rows("answered", b"\x01"), *_erase_secrets_rows()]


def rejection_rows(rejection: ev.StoreRejection) -> Rows:
    """Return rows for a rejected commit and the reveal with the reason; they delete bodies and secrets."""
    return [
        *fact_rows("commit", rejection.commit),
        *fact_rows("aborted", rejection.reason.encode()),
        *reveal_rows(rejection.raw),
    ]


def forget_rows(event: ev.ForgetRound) -> Rows:
    """Return rows that delete a round that is over, except for its number, its hash and its results."""
    return [
        *_clear_round_rows(),
        (_SET_FACT_SQL, ("results", event.results)),
        (_SET_FACT_SQL, ("last_round", _encode_round_number(event.round))),
        (_SET_FACT_SQL, ("last_hash", event.hash)),
    ]


def _discard_rows() -> Rows:
    """Return rows that delete the open round and all results. The round counters stay, so no plan can be replayed."""
    return [
        ("UPDATE OR REPLACE facts SET name = 'last_hash' WHERE name = 'plan_hash'", ()),
        ("DELETE FROM facts WHERE name = 'results'", ()),
        *_clear_round_rows(),
    ]


def reset_counter_rows(event: ev.ResetRoundCounters) -> Rows:
    """Return rows that delete round counters, and the last round, of coordinators removed from the trust metadata."""
    above = "(SELECT CAST(value AS INTEGER) FROM facts WHERE name = 'last_round') > ?"
    return [
        *(
            ("DELETE FROM facts WHERE name = ?", (_HIGHEST_ROUND_FACT_PREFIX + key.hex(),))
            for key in sorted(event.forget)
        ),
        (f"DELETE FROM facts WHERE name = 'last_hash' AND {above}", (event.round,)),  # noqa: S608
        (_SET_FACT_SQL, ("last_round", _encode_round_number(event.round))),
    ]


def _encode_round_number(number: int) -> bytes:
    """Encode the last round's number with a checksum. A corrupt number could make the gateway reject every plan."""
    return add_checksum(b"%d " % number)


def _erase_secrets_rows() -> Rows:
    return [("UPDATE OR ROLLBACK updates SET body = x''", ()), (_DELETE_SECRETS_SQL, ())]


def _clear_round_rows() -> Rows:
    return [
        (_DELETE_SECRETS_SQL, ()),
        ("DELETE FROM updates WHERE 1", ()),
        ("DELETE FROM declines WHERE 1", ()),
        ("DELETE FROM children WHERE 1", ()),
        (
            "DELETE FROM facts WHERE name NOT IN (?, ?, ?) AND name NOT BETWEEN ? AND ?",
            (*_FACTS_KEPT_AFTER_ROUND, _HIGHEST_ROUND_FACT_PREFIX, f"{_HIGHEST_ROUND_FACT_PREFIX}g"),
        ),
    ]


@dataclass(frozen=True, slots=True, kw_only=True)
class JournalContents:
    """Contents of the journal as the gateway starts.

    Attributes:
        last_round: the highest round ever opened or ended.
        previous: the last round that is over.
        record: the open round, if any.
        plan: the open round's signed plan; empty for none.
        sizes: the number of values in each tensor of the open round's model.
        secrets: the open round's secrets, kept until the reveal; empty if the mode has none.
        cosign: this gateway's cosignature on the plan; empty for none.
        counted: the highest round of each coordinator's key.
        results: the results of the last rounds, as `results.SiteResults` reads them.
    """

    last_round: int
    previous: PreviousRound
    record: SavedRound | None
    plan: bytes
    sizes: tuple[int, ...]
    secrets: bytes = b""
    cosign: bytes = b""
    counted: dict[bytes, int] = field(default_factory=dict)
    results: bytes = b""


class Journal:
    """Stores everything that the gateway has accepted, and reads it after a restart.

    Args:
        path: the file; created if it is missing.

    Raises:
        StorageError: the file cannot be opened; a `CorruptStateError` if its content is invalid.
    """

    def __init__(self, path: Path) -> None:
        self._path = path
        pragmas = (
            # For new files only. A body of 100 KB takes 4 pages instead of 25, and a third less processor time.
            f"page_size = {_PAGE_BYTES}",
            f"wal_autocheckpoint = {_WAL_CHECKPOINT_BYTES // _PAGE_BYTES}",
            # FAST overwrites deleted data within a page. It skips freed pages, since erasing those would write every
            # body twice. That is safe, because a body cannot be decrypted without the round's secret.
            "secure_delete = FAST",
        )
        open_database(path, schema=_SCHEMA_SQL, version=_FORMAT_VERSION, pragmas=pragmas, prepare=self._prepare)

    def _prepare(self, writer: sqlite3.Connection) -> None:
        self._writer = writer
        # An earlier process may have crashed between deleting secrets and truncating the log.
        self._is_log_truncated = self._truncate_log()
        self._reader = sqlite3.connect(self._path, isolation_level=None, check_same_thread=False)

    def _truncate_log(self) -> bool:
        """Move the log into the database file and truncate it; return False if a reader prevented that."""
        busy, _, _ = self._writer.execute("PRAGMA wal_checkpoint(TRUNCATE)").fetchone()
        return not busy

    def close(self) -> None:
        """Close both connections."""
        self._reader.close()
        self._writer.close()

    def write(self, batch: Sequence[Statement]) -> None:
        """Execute all statements in one transaction; on return they are durable.

        Raises:
            StorageError: the disk is full or broken; nothing of the batch is kept.
        """
        with storage_errors(self._path):
            with transaction(self._writer):
                for statement, values in _merge_inserts(batch):
                    cursor = self._writer.execute(statement, values)
                    self._is_log_truncated &= statement != _DELETE_SECRETS_SQL or not cursor.rowcount
            if not self._is_log_truncated:
                self._is_log_truncated = self._truncate_log()

    def load(self) -> JournalContents:
        """Read everything except the bodies. An open round that this version does not understand is deleted.

        Raises:
            StorageError: the journal cannot be parsed.
        """
        try:
            facts = dict(self._reader.execute("SELECT name, value FROM facts").fetchall())
            previous = PreviousRound(
                round=int(strip_checksum(facts.get("last_round", _encode_round_number(0))) or b"checksum mismatch"),
                hash=Digest(facts["last_hash"]) if "last_hash" in facts else None,
            )
            record = self._load_round(facts) if "plan" in facts else None
            sizes = tuple(int(size) for size in json.loads(facts.get("sizes", b"[]")))
            secret_rows = self._reader.execute("SELECT value FROM secrets").fetchall()
            secrets = bytes(secret_rows[0][0]) if secret_rows else b""
            counted = _highest_rounds(facts)
            SiteResults(facts.get("results", b""))
        except TooOldError as error:
            _log.warning("discarded the last round in %s: %s", self._path, error.detail)
            self.write(_discard_rows())
            return self.load()
        except (sqlite3.Error, RemoteProtocolError, KeyError, ValueError, TypeError, AttributeError) as error:
            raise database_error(error, self._path) from error
        last_round = max(previous.round, record.plan.round if record else 0)
        return JournalContents(
            last_round=last_round,
            previous=previous,
            record=record,
            plan=facts.get("plan", b""),
            sizes=sizes,
            secrets=secrets,
            cosign=facts.get("cosign", b""),
            counted=counted,
            results=facts.get("results", b""),
        )

    def _load_round(self, facts: dict[str, bytes]) -> SavedRound:
        signed, subtree_fraction, own_fraction = split_fraction(facts["plan"])
        plan = with_site_fraction(narrow(decode_message(Plan, signed)[0], subtree_fraction), own_fraction)
        devices, gateways = json.loads(facts.get("awaited", b"[[], []]"))
        record = SavedRound(
            plan=plan,
            hash=Digest(facts["plan_hash"]),
            quarantined=quarantined_by(plan, facts.get("quarantine", b"")),
            devices=frozenset(devices),
            gateways=frozenset(gateways),
            level=int(facts.get("level", b"0")),
        )
        query = "SELECT device, message_id, hash, serial, length(header) + length(body), owner FROM updates"
        for device, message_id, hash_, serial, size, owner in self._reader.execute(query):
            record.accepted[device] = AcceptedUpdate(MessageId(message_id), Digest(hash_), int(serial), size, owner)
        record.declined = dict(self._reader.execute("SELECT device, reason FROM declines").fetchall())
        record.void = {
            MessageId(bytes.fromhex(name.removeprefix(_WITHDRAWN_FACT_PREFIX))): reason.decode()
            for name, reason in facts.items()
            if name.startswith(_WITHDRAWN_FACT_PREFIX)
        }
        query = "SELECT gateway, message_id, proposal, reveal_id, left_out FROM children"
        for gateway, message_id, raw, reveal_id, left_out in self._reader.execute(query):
            proposal = decode_message(Proposal, raw)[0]
            members = proposed_members(proposal)
            record.children[gateway] = ChildContribution(
                MessageId(message_id), members, proposal.declined, proposal.rejected, reveal_id, json.loads(left_out)
            )
        if "proposal" in facts:
            record.proposal = _to_sent_message(facts["proposal"])
        if "commit" in facts:
            record.commit = commit_event(facts["commit"], decode_message(Commit, facts["commit"])[0])
        if "reveal" in facts:
            record.reveal = parse_header(facts["reveal"]).fields.message_id
        record.aborted = facts.get("aborted", b"").decode()
        record.done = "answered" in facts
        return record

    def headers(self) -> dict[MessageId, bytes]:
        """Return the headers of the stored updates by message id."""
        return {MessageId(id_): header for id_, header in self._fetch_all("SELECT message_id, header FROM updates")}

    def child_proposals(self) -> dict[str, bytes]:
        """Return the stored proposals by gateway."""
        return dict(self._fetch_all("SELECT gateway, proposal FROM children"))

    def updates(self, message_ids: Iterable[MessageId]) -> Iterator[tuple[bytes, bytes]]:
        """Yield the headers and bodies of stored updates, one at a time."""
        for message_id in message_ids:
            header, body = self._fetch_one("SELECT header, body FROM updates WHERE message_id = ?", message_id)
            yield header, body

    def scratch(self) -> BinaryIO:
        """Return an empty file in the journal's directory that is deleted when it is closed."""
        return cast(BinaryIO, tempfile.TemporaryFile(dir=self._path.parent))

    def reveals(self) -> Iterator[bytes]:
        """Yield the stored reveals of gateways below, one message at a time."""
        names = self._fetch_all("SELECT gateway FROM children WHERE reveal IS NOT NULL")
        for (gateway,) in names:
            yield self._fetch_one("SELECT reveal FROM children WHERE gateway = ?", gateway)[0]

    def fact(self, name: str) -> bytes | None:
        """Return the value that `fact_rows` stored; None once the round is over."""
        rows = self._fetch_all("SELECT value FROM facts WHERE name = ?", name)
        return bytes(rows[0][0]) if rows else None

    def receipt(self, message_id: MessageId) -> bytes | None:
        """Return the receipt that was stored with a message of this round; None if there is none."""
        queries = (
            "SELECT receipt FROM updates WHERE message_id = ?",
            "SELECT receipt FROM children WHERE message_id = ?",
            "SELECT reveal_receipt FROM children WHERE reveal_id = ?",
        )
        for query in queries:
            rows = self._fetch_all(query, message_id)
            if rows:
                return bytes(rows[0][0])
        return None

    def _fetch_one(self, query: str, key: object) -> tuple[Any, ...]:
        rows = self._fetch_all(query, key)
        if not rows:
            raise CorruptStateError(f"an expected row is missing: {query}", self._path)
        return rows[0]

    def _fetch_all(self, query: str, *values: object) -> list[tuple[Any, ...]]:
        with storage_errors(self._path):
            return self._reader.execute(query, values).fetchall()


def _merge_inserts(batch: Sequence[Statement]) -> Iterator[Statement]:
    """Merge inserts into fewer statements, since this thread waits for the GIL after each."""
    index = 0
    while index < len(batch):
        run = itertools.takewhile(
            lambda row: row[0] == _INSERT_UPDATE_SQL, batch[index : index + _UPDATES_PER_STATEMENT[0]]
        )
        updates = [values for _, values in run]
        count = next((size for size in _UPDATES_PER_STATEMENT if size <= len(updates)), 1)
        if count == 1:
            yield batch[index]
        else:
            yield (
                _INSERT_UPDATE_SQL + _EXTRA_VALUES_SQL * (count - 1),
                tuple(itertools.chain.from_iterable(updates[:count])),
            )
        index += count


def commit_event(raw: bytes, commit: Commit) -> ev.CommitArrived:
    """Return a verified commit as an event."""
    ids = (MessageId(commit.members[offset : offset + 16]) for offset in range(0, len(commit.members), 16))
    header = parse_header(raw)
    return ev.CommitArrived(
        plan=commit.plan,
        gateway=commit.gateway,
        proposal=commit.proposal,
        header=header.hash,
        members=frozenset(ids),
        raw=raw,
        excluded=commit.excluded,
        issued_at=header.fields.issued_at,
    )


def _highest_rounds(facts: dict[str, bytes]) -> dict[bytes, int]:
    return {
        bytes.fromhex(name.removeprefix(_HIGHEST_ROUND_FACT_PREFIX)): int(value)
        for name, value in facts.items()
        if name.startswith(_HIGHEST_ROUND_FACT_PREFIX)
    }


def _to_sent_message(raw: bytes) -> SentMessage:
    header = parse_header(raw)
    return SentMessage(header.fields.message_id, header.hash)
