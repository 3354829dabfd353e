"""Covers masked rounds with crashes: no second cosignature, proposal or sum, and no key is left on disk."""

from __future__ import annotations

import sqlite3
from pathlib import Path
from typing import Any

import numpy as np
import pytest
from fleetfed_testing.gateway_harness import GatewayHarness
from fleetfed_testing.masked_gateway_round import MaskedGatewayRound
from fleetfed_testing.signed_fleet import SignedFleet, opened

from fleetfed.gateway.machine.round_state import MAX_WAIT_AFTER_EXPIRY_MS
from fleetfed.gateway.round.saved_round import RoundState
from fleetfed.gateway.storage.journal import Journal
from fleetfed.shared.errors import RejectReason, StorageError
from fleetfed.shared.wire.masking import Cosign
from fleetfed.shared.wire.messages import Receipt
from fleetfed.shared.wire.topics import Broadcast, MemberKind, Verb

SETTLE = 500


class PowerCutError(Exception):
    """A simulated crash: nothing after it is executed."""


class MortalJournal(Journal):
    """A journal that crashes at one of its writes, before or after that is durable."""

    writes = 0
    death = -1
    after = False

    def write(self, batch: Any) -> None:
        number, MortalJournal.writes = MortalJournal.writes, MortalJournal.writes + 1
        if number != MortalJournal.death:
            super().write(batch)
            return
        if MortalJournal.after:
            super().write(batch)
        raise PowerCutError


class Story:
    """A whole round in which members repeat the same bytes until they are answered."""

    def __init__(self, fleet: SignedFleet, directory: Path) -> None:
        self.gateway = GatewayHarness(fleet, directory)
        self.gateway.make_journal = MortalJournal
        self.deaths = 0

    async def run(self, death: int, *, after: bool) -> None:
        """Run the round with one crash; `MortalJournal.writes` counts the possible ones."""
        MortalJournal.writes, MortalJournal.death, MortalJournal.after = 0, death, after
        await self._start()
        site = self.site = MaskedGatewayRound(self.gateway, 4)
        plan, message = self.gateway.fleet.plan(1, secure=self.gateway.fleet.secure())
        site.plan, site.hash = plan, message.header.hash
        self._plan = message.encode()
        self._commit: Any = None
        while not await self._tell():
            self.deaths += 1
            await self.gateway.crash()
            await self._start()
        self.gateway.machine.validate()
        await self.gateway.close()

    async def _start(self) -> None:
        # Presence is not kept: who is there must have the time to say so, or the round closes without them.
        self.gateway.settled = self.gateway.fleet.now + SETTLE
        await self.gateway.start()

    async def _tell(self) -> bool:
        gateway, site = self.gateway, self.site
        try:
            gateway.present(*site.names)
            gateway.receiver.receive(gateway.upstream.broadcast(Broadcast.PLAN), self._plan)
            await gateway.quiet()
            for name in site.names:
                gateway.update(name, site.update(name))
                await gateway.quiet()
            gateway.timer(SETTLE)
            await gateway.quiet()
            if self._commit is None:
                self._commit = site.commit("d-0", "d-1", "d-3")
            gateway.commit(self._commit)
            await gateway.quiet()
            site.acknowledge()
            await gateway.quiet()
            gateway.end_round(1, site.hash)
            await gateway.quiet()
        except PowerCutError:
            return False
        return True

    def check(self) -> None:
        """Assert that there was one message of each kind, and that the sum is right."""
        gateway, site = self.gateway, self.site
        kept = ("d-0", "d-1", "d-3")
        cosigns = set(gateway.below.on(gateway.site.broadcast(Broadcast.COSIGN)))
        assert len(cosigns) == 1
        assert opened(cosigns.pop(), Cosign).plan == site.hash
        for verb in (Verb.PROPOSE, Verb.REVEAL):
            assert len(set(gateway.above.on(gateway.upstream.up(MemberKind.GATEWAY, gateway.name, verb)))) == 1
        for name in site.names:
            answers = {
                opened(raw, Receipt)
                for raw in gateway.below.on(gateway.site.down(MemberKind.DEVICE, name, Verb.RECEIPT))
            }
            assert len(answers) == 1
            assert gateway.receipts(name)[0].reason is None
        reveal = gateway.reveals()[0][1]
        assert np.array_equal(site.unmasked(reveal, *kept), site.sum(*kept))
        assert set(gateway.rejections.snapshot()) <= {"conflict"}


@pytest.mark.long
async def test_secure_round_recovers_from_a_crash_at_every_journal_write(fleet: SignedFleet, tmp_path: Path) -> None:
    whole = Story(fleet, tmp_path / "whole")
    await whole.run(-1, after=False)
    whole.check()
    chances = MortalJournal.writes
    assert chances >= 9, "round, four updates, proposal, commit, reveal, answer, end"
    for death in range(chances):
        for after in (False, True):
            story = Story(fleet, tmp_path / f"{death}-{after}")
            await story.run(death, after=after)
            assert story.deaths == 1
            story.check()


async def test_rejected_commit_stays_rejected_after_a_gateway_crash(fleet: SignedFleet, tmp_path: Path) -> None:
    for number, after in enumerate((False, True)):
        gateway = GatewayHarness(fleet, tmp_path / str(number))
        gateway.make_journal = MortalJournal
        MortalJournal.writes, MortalJournal.death, MortalJournal.after = 0, -1, after
        await gateway.start()
        site = await (await MaskedGatewayRound(gateway, 4, minimum_cohort=3).open()).answer()
        commit = site.commit("d-0", "d-1")
        MortalJournal.death = MortalJournal.writes
        gateway.commit(commit)
        with pytest.raises(PowerCutError):
            await gateway.quiet()
        await gateway.crash()
        await gateway.start()
        await gateway.quiet()
        gateway.commit(commit)
        await gateway.quiet()
        assert gateway.reveals() == []
        assert {rejection.reason for _, rejection in gateway.rejected_commits()} == {RejectReason.BELOW_MINIMUM}
        assert len({header.fields.message_id for header, _ in gateway.rejected_commits()}) == 1, "the same bytes again"
        assert gateway.round().state is RoundState.REVEALED
        assert gateway.round().record.aborted == "below_minimum"
        assert gateway.journal.load().secrets == b""
        await gateway.close()


# --- Keys die with the round -----------------------------------------------------------------------------------------


def on_disk(gateway: GatewayHarness) -> bytes:
    """Return the contents of all database files, the log included."""
    return b"".join(path.read_bytes() for path in gateway.state.glob("journal.db*"))


async def _secrets(gateway: GatewayHarness, **secure: Any) -> tuple[MaskedGatewayRound, bytes]:
    site = await (await MaskedGatewayRound(gateway, 4, **secure).open()).answer()
    stored = gateway.journal.load().secrets
    assert stored in on_disk(gateway), "so that the rest means something"
    return site, stored


def gone(gateway: GatewayHarness, stored: bytes) -> None:
    content = on_disk(gateway)
    assert stored not in content
    for start in range(0, 32, 8):
        assert stored[start : start + 8] not in content
    assert gateway.journal.load().secrets == b""


async def test_round_key_is_erased_from_disk_once_the_reveal_is_durable(gateway: GatewayHarness) -> None:
    site, stored = await _secrets(gateway)
    await site.committed()
    gone(gateway, stored)
    ids = site.ids()
    assert {body for _, body in gateway.journal.updates(ids)} == {b""}
    assert gateway.journal.fact("reveal") is not None
    assert all(gateway.journal.receipt(message_id) is not None for message_id in ids)


async def test_round_key_is_erased_when_the_round_ends_without_a_commit(gateway: GatewayHarness) -> None:
    site, stored = await _secrets(gateway)
    gateway.end_round(1, site.hash)
    await gateway.quiet()
    gone(gateway, stored)


async def test_round_key_is_erased_when_the_commit_is_rejected(gateway: GatewayHarness) -> None:
    site, stored = await _secrets(gateway)
    await site.committed("d-0")
    gone(gateway, stored)


async def test_round_key_is_erased_when_the_proposal_is_rejected(gateway: GatewayHarness) -> None:
    site, stored = await _secrets(gateway)
    topic = gateway.upstream.down(MemberKind.GATEWAY, gateway.name, Verb.RECEIPT)
    rejection = site.fleet.receipt(gateway.proposals()[0][0], reason=RejectReason.LATE)
    gateway.receiver.receive(topic, rejection)
    await gateway.quiet()
    gone(gateway, stored)


async def test_round_key_is_erased_after_a_day_without_an_upstream_reply(gateway: GatewayHarness) -> None:
    site, stored = await _secrets(gateway)
    gateway.timer(120_000 + MAX_WAIT_AFTER_EXPIRY_MS - 1)
    await gateway.quiet()
    assert gateway.journal.load().secrets
    gateway.timer(1)
    await gateway.quiet()
    gone(gateway, stored)
    await site.committed()
    assert gateway.reveals() == []


async def test_round_key_is_erased_when_the_next_round_starts(gateway: GatewayHarness) -> None:
    _, stored = await _secrets(gateway)
    gateway.open_round(2, secure=gateway.fleet.secure())
    await gateway.quiet()
    content = on_disk(gateway)
    assert stored not in content
    assert gateway.journal.load().secrets in content


async def test_wal_truncation_blocked_by_a_reader_is_retried_at_the_next_write(gateway: GatewayHarness) -> None:
    site, stored = await _secrets(gateway)
    reader = sqlite3.connect(gateway.state / "journal.db", isolation_level=None)
    reader.execute("BEGIN")
    reader.execute("SELECT count(*) FROM updates").fetchone()
    gateway.journal._writer.execute("PRAGMA busy_timeout = 1")
    await site.committed()
    assert gateway.reveals()[0][1].count == 4, "nobody waits for it"
    assert stored in on_disk(gateway)
    reader.close()
    site.acknowledge()
    await gateway.quiet()
    gone(gateway, stored)


async def test_wal_left_by_a_crash_is_truncated_at_startup(
    gateway: GatewayHarness, monkeypatch: pytest.MonkeyPatch
) -> None:
    site, stored = await _secrets(gateway)
    monkeypatch.setattr(gateway.journal, "_truncate_log", lambda: False)
    await site.committed()
    assert stored in on_disk(gateway)
    await gateway.crash()
    await gateway.start()
    gone(gateway, stored)


async def test_round_secrets_never_appear_in_logs_or_reprs(
    gateway: GatewayHarness, caplog: pytest.LogCaptureFixture
) -> None:
    caplog.set_level(0)
    site, stored = await _secrets(gateway)
    await site.committed()
    text = f"{caplog.text} {gateway.executor.__dict__!r}"
    assert stored.hex() not in text
    assert repr(stored) not in text


# --- The journal alone -----------------------------------------------------------------------------------------------


async def test_journaled_secure_round_without_its_key_raises_storage_error(gateway: GatewayHarness) -> None:
    await (await MaskedGatewayRound(gateway, 2).open()).answer("d-0")
    await gateway.crash()
    connection = sqlite3.connect(gateway.state / "journal.db", isolation_level=None)
    connection.execute("DELETE FROM secrets")
    connection.close()
    with pytest.raises(StorageError, match="its key is missing"):
        await gateway.start()
    gateway.journal._writer.execute("DELETE FROM facts")
    gateway.journal.close()
    await gateway.start()
