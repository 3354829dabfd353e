"""Covers attacks on the masked sum: no sum is revealed."""

from __future__ import annotations

import logging
from dataclasses import replace
from typing import Any

import numpy as np
import pytest
from fleetfed_testing.gateway_harness import GatewayHarness
from fleetfed_testing.masked_gateway_round import MaskedGatewayRound
from fleetfed_testing.signed_fleet import SignedFleet

from fleetfed.gateway.modes.select import select_rules
from fleetfed.gateway.round.saved_round import RoundState
from fleetfed.shared.errors import RejectReason, RemoteProtocolError
from fleetfed.shared.trust.certificates import Role
from fleetfed.shared.trust.signer import SignedMessage
from fleetfed.shared.wire.chunks import split as chunks
from fleetfed.shared.wire.envelope import MessageKind
from fleetfed.shared.wire.topics import Broadcast, MemberKind, Verb
from fleetfed.shared.wire.update import EXTENSION_BYTES

# --- One commit ------------------------------------------------------------------------------------------------------


async def _proposed(gateway: GatewayHarness, count: int, **secure: Any) -> MaskedGatewayRound:
    return await (await MaskedGatewayRound(gateway, count, **secure).open()).answer()


def alarms(caplog: pytest.LogCaptureFixture) -> list[str]:
    return [record.getMessage() for record in caplog.records if record.levelno >= logging.ERROR]


async def test_second_commit_with_different_members_is_rejected_as_conflict(
    gateway: GatewayHarness, caplog: pytest.LogCaptureFixture
) -> None:
    site = await _proposed(gateway, 4)
    first, second = site.commit(), site.commit("d-0", "d-1", "d-2")
    gateway.commit(first)
    gateway.commit(second)
    await gateway.quiet()
    gateway.commit(second)
    await gateway.quiet()
    assert {reveal.commit for _, reveal in gateway.reveals()} == {first.header.hash}
    assert gateway.rejections.snapshot() == {"conflict": 2}
    assert len(alarms(caplog)) == 2
    assert "keeps the first" in alarms(caplog)[0]


async def test_repeated_commit_gets_an_identical_reveal(
    gateway: GatewayHarness, caplog: pytest.LogCaptureFixture
) -> None:
    site = await _proposed(gateway, 3)
    commit = site.commit()
    for _ in range(4):
        gateway.commit(commit)
        await gateway.quiet()
    assert len(set(gateway.above.on(gateway.upstream.up(MemberKind.GATEWAY, gateway.name, Verb.REVEAL)))) == 1
    assert (gateway.rejections.snapshot(), alarms(caplog)) == ({}, [])


async def test_commit_not_signed_by_the_coordinator_is_rejected(gateway: GatewayHarness) -> None:
    site = await _proposed(gateway, 3)
    before = gateway.facts()
    honest = site.commit()
    forger = gateway.fleet.signer("g-other", Role.GATEWAY, "other")
    gateway.commit(forger.sign(MessageKind.COMMIT, honest.body, now=gateway.fleet.now, round=1))
    await gateway.quiet()
    assert gateway.facts() == before
    assert gateway.rejections.snapshot() == {"wrong_role": 1}
    gateway.commit(SignedMessage(replace(honest.header, signature=bytes(64)), honest.body))
    await gateway.quiet()
    assert gateway.facts() == before
    assert gateway.rejections.snapshot() == {"bad_signature": 1, "wrong_role": 1}


# --- Over which set --------------------------------------------------------------------------------------------------


async def aborted(gateway: GatewayHarness, reason: RejectReason, caplog: pytest.LogCaptureFixture) -> None:
    """The round is over here: no sum, no key, no body; and a person is told, and the tier above until it has heard."""
    record = gateway.round().record
    assert (gateway.round().state, record.aborted) == (RoundState.REVEALED, str(reason))
    assert gateway.reveals() == []
    assert gateway.executor.total is None
    stored = gateway.journal.load()
    assert stored.record is not None
    assert (stored.secrets, stored.record.state(), stored.record.aborted) == (b"", RoundState.REVEALED, str(reason))
    ((header, rejection),) = gateway.rejected_commits()
    assert record.commit is not None
    assert (rejection.reason, rejection.count, rejection.words) == (reason, 0, b"")
    assert (rejection.plan, rejection.commit) == (record.hash, record.commit.header)
    gateway.receiver.receive(
        gateway.upstream.down(MemberKind.GATEWAY, gateway.name, Verb.RECEIPT), gateway.fleet.receipt(header)
    )
    await gateway.quiet()
    assert gateway.round().state is RoundState.CLOSED
    assert {body for _, body in gateway.journal.updates(u.message_id for u in record.accepted.values())} == {b""}
    assert gateway.rejections.snapshot() == {str(reason): 1}
    (alarm,) = alarms(caplog)
    assert str(reason) in alarm
    assert "reveals no sum" in alarm


async def test_commit_below_the_minimum_cohort_aborts_the_round(
    gateway: GatewayHarness, caplog: pytest.LogCaptureFixture
) -> None:
    site = await _proposed(gateway, 4, minimum_cohort=3)
    await site.committed("d-0", "d-3")
    await aborted(gateway, RejectReason.BELOW_MINIMUM, caplog)


async def test_commit_of_a_single_device_aborts_the_round(
    gateway: GatewayHarness, caplog: pytest.LogCaptureFixture
) -> None:
    site = await _proposed(gateway, 3)
    await site.committed("d-1")
    await aborted(gateway, RejectReason.BELOW_MINIMUM, caplog)


async def test_commit_with_too_few_distinct_owners_aborts_the_round(
    gateway: GatewayHarness, caplog: pytest.LogCaptureFixture
) -> None:
    gateway.fleet.owners = {f"d-{number}": "mallory" for number in range(1, 4)} | {"d-0": "victim"}
    site = await _proposed(gateway, 4, minimum_owners=3)
    await site.committed()
    await aborted(gateway, RejectReason.BELOW_OWNERS, caplog)


async def test_devices_without_an_owner_count_as_a_single_owner(
    gateway: GatewayHarness, caplog: pytest.LogCaptureFixture
) -> None:
    site = await _proposed(gateway, 4, minimum_owners=2)
    await site.committed()
    await aborted(gateway, RejectReason.BELOW_OWNERS, caplog)


async def test_device_owners_are_restored_after_a_gateway_restart(gateway: GatewayHarness) -> None:
    gateway.fleet.owners = {"d-0": "a", "d-1": "b"}
    site = await _proposed(gateway, 2, minimum_owners=2)
    await gateway.crash()
    await gateway.start()
    await site.committed()
    assert np.array_equal(site.unmasked(gateway.reveals()[0][1]), site.sum())


async def test_commit_that_excludes_too_many_updates_aborts_the_round(
    gateway: GatewayHarness, caplog: pytest.LogCaptureFixture
) -> None:
    site = await _proposed(gateway, 20)
    await site.committed(*site.names[3:])
    await aborted(gateway, RejectReason.TOO_MANY_EXCLUDED, caplog)


async def test_commit_that_excludes_two_of_twenty_updates_is_accepted(
    gateway: GatewayHarness, caplog: pytest.LogCaptureFixture
) -> None:
    site = await _proposed(gateway, 20)
    await site.committed(*site.names[2:])
    assert np.array_equal(site.unmasked(gateway.reveals()[0][1], *site.names[2:]), site.sum(*site.names[2:]))
    assert alarms(caplog) == []


async def test_differencing_attack_with_two_commits_gets_only_one_reveal(
    gateway: GatewayHarness, caplog: pytest.LogCaptureFixture
) -> None:
    """The two sums would differ in two devices, and a third one would tell them apart: there is one sum."""
    site = await _proposed(gateway, 20)
    first, second = site.commit(*site.names[1:]), site.commit(*site.names[:-1])
    gateway.commit(first)
    await gateway.quiet()
    gateway.commit(second)
    await gateway.quiet()
    site.acknowledge()
    gateway.commit(second)
    await gateway.quiet()
    assert {reveal.commit for _, reveal in gateway.reveals()} == {first.header.hash}
    assert gateway.rejections.snapshot() == {"conflict": 2}
    assert len(alarms(caplog)) == 2


async def test_commit_with_unproposed_members_is_rejected(
    gateway: GatewayHarness, caplog: pytest.LogCaptureFixture
) -> None:
    site = await _proposed(gateway, 3)
    before = gateway.facts()
    await site.committed(more=[*site.ids(), bytes(16)])
    assert gateway.facts() == before
    assert gateway.rejections.snapshot() == {"not_proposed": 1}
    assert alarms(caplog)
    await site.committed()
    assert np.array_equal(site.unmasked(gateway.reveals()[0][1]), site.sum()), "the honest one is the first that counts"


async def test_commit_for_another_proposal_or_gateway_is_rejected(gateway: GatewayHarness) -> None:
    site = await _proposed(gateway, 3)
    before = gateway.facts()
    await site.committed(proposal=bytes(32))
    await site.committed(gateway="g-other")
    assert gateway.facts() == before
    assert gateway.rejections.snapshot() == {"not_proposed": 2}


async def test_valid_commit_after_a_rejected_one_is_a_conflict_even_after_restart(
    gateway: GatewayHarness, caplog: pytest.LogCaptureFixture
) -> None:
    site = await _proposed(gateway, 4, minimum_cohort=3)
    await site.committed("d-0", "d-1")
    caplog.clear()
    await gateway.crash()
    await gateway.start()
    await site.committed()
    assert gateway.reveals() == []
    assert gateway.rejections.snapshot() == {"conflict": 1}
    assert alarms(caplog)


async def test_rejected_commit_is_not_relayed_to_child_gateways(gateway: GatewayHarness) -> None:
    gateway.present("g-low", kind=MemberKind.GATEWAY)
    site = await MaskedGatewayRound(gateway, 3, tiers=2).open()
    below = [site.update(f"e-{i}", site="low", gateway_key=gateway.fleet.seal("g-low").public) for i in range(3)]
    proposal = gateway.fleet.proposal("g-low", site.plan, site.hash, below, site="low")
    gateway.say(MemberKind.GATEWAY, "g-low", Verb.PROPOSE, proposal)
    await site.answer()
    await site.committed("d-0", more=[update.id for update in below])
    gateway.say(MemberKind.GATEWAY, "g-low", Verb.PROPOSE, proposal)
    await gateway.quiet()
    assert gateway.below.on(gateway.site.down(MemberKind.GATEWAY, "g-low", Verb.COMMIT)) == []
    assert gateway.round().record.aborted == "below_minimum"


@pytest.mark.parametrize(
    ("part", "proposed", "reason"),
    [
        (2, 4, None),
        (1, 1, RejectReason.BELOW_MINIMUM),
        (2, 5, RejectReason.TOO_MANY_EXCLUDED),
        (57, 60, None),
        (56, 60, RejectReason.TOO_MANY_EXCLUDED),
        (95, 100, None),
        (94, 100, RejectReason.TOO_MANY_EXCLUDED),
        (100, 100, None),
        (101, 101, RejectReason.COHORT_FULL),
    ],
)
def test_check_part_enforces_minimum_cohort_and_exclusion_limits(
    fleet: SignedFleet, part: int, proposed: int, reason: RejectReason | None
) -> None:
    rules = select_rules(fleet.plan(secure=fleet.secure())[0], fleet.ring)
    if reason is None:
        rules.check_part(["o"] * part, proposed=proposed)
        return
    with pytest.raises(RemoteProtocolError) as error:
        rules.check_part(["o"] * part, proposed=proposed)
    assert error.value.reason is reason


# --- Once ever -------------------------------------------------------------------------------------------------------


async def test_updates_of_a_revealed_round_cannot_be_committed_again(
    gateway: GatewayHarness, caplog: pytest.LogCaptureFixture
) -> None:
    first = await _proposed(gateway, 3)
    await first.committed()
    reveals = len(gateway.reveals())
    gateway.end_round(1, first.hash)
    second = await (await MaskedGatewayRound(gateway, 3, number=2).open()).answer()
    before = gateway.facts()
    await second.committed(more=[*second.ids(), first.ids()[0]])
    assert gateway.facts() == before
    assert gateway.rejections.snapshot() == {"not_proposed": 1}
    gateway.commit(
        gateway.fleet.commit(first.hash, gateway.proposals()[0][0].hash, first.ids("d-0", "d-1"), gateway="g-north")
    )
    await gateway.quiet()
    assert gateway.facts() == before
    assert gateway.rejections.snapshot() == {"not_proposed": 1, "wrong_plan": 1}
    assert len(gateway.reveals()) == reveals


async def test_commit_after_the_round_end_gets_no_reveal(gateway: GatewayHarness) -> None:
    site = await _proposed(gateway, 3)
    commit = site.commit()
    gateway.end_round(1, site.hash)
    await gateway.quiet()
    before = gateway.facts()
    gateway.commit(commit)
    await gateway.quiet()
    assert gateway.facts() == before
    assert gateway.reveals() == []
    assert gateway.journal.load().secrets == b""


async def test_revealed_round_cannot_be_reopened_by_another_plan(gateway: GatewayHarness) -> None:
    site = await _proposed(gateway, 3)
    await site.committed()
    gateway.end_round(1, site.hash)
    await gateway.quiet()
    reveals, cosigns = len(gateway.reveals()), len(gateway.cosigns())
    gateway.open_round(1, secure=gateway.fleet.secure())
    await gateway.quiet()
    assert (gateway.machine.round, len(gateway.reveals()), len(gateway.cosigns())) == (None, reveals, cosigns)
    assert gateway.rejections.snapshot() == {"conflict": 1}


# --- Nothing but that sum --------------------------------------------------------------------------------------------


@pytest.mark.long
async def test_no_message_before_the_commit_extracts_a_sum_or_an_update_body(gateway: GatewayHarness) -> None:
    """Return every kind of message, validly signed by the coordinator and by a gateway, on every subscribed topic."""
    site = await _proposed(gateway, 3)
    before, said = gateway.facts(), len(gateway.above.sent)
    fleet = gateway.fleet
    signers = (fleet.coordinator, fleet.signer("g-other", Role.GATEWAY, "other"), fleet.signer("d-0"))
    bodies = [update.body for update in site.updates.values()]
    topics = [gateway.upstream.broadcast(what) for what in Broadcast]
    topics += [gateway.upstream.down(MemberKind.GATEWAY, gateway.name, verb) for verb in (Verb.RECEIPT, Verb.COMMIT)]
    topics += [gateway.site.up(MemberKind.DEVICE, "d-0", verb) for verb in (Verb.UPDATE, Verb.DECLINE, Verb.NEED)]
    topics += [gateway.site.up(MemberKind.GATEWAY, "g-other", verb) for verb in (Verb.PROPOSE, Verb.REVEAL, Verb.NEED)]
    content = site.commit().body
    for signer in signers:
        for kind in MessageKind:
            if signer is fleet.coordinator and kind is MessageKind.COMMIT:
                continue
            message = signer.sign(kind, content, now=fleet.now, round=1, extension=bytes(EXTENSION_BYTES))
            for topic in topics:
                gateway.receiver.receive(topic, message.encode())
                for frame in chunks(message.id, message.encode()):
                    gateway.receiver.receive(topic, frame)
    await gateway.quiet()
    assert gateway.facts() == before
    assert gateway.reveals() == []
    later = b"".join(payload for _, payload, _ in gateway.above.sent[said:] + gateway.below.sent)
    assert not any(body in later for body in bodies)


async def test_update_bodies_and_the_sum_are_never_published_downstream(gateway: GatewayHarness) -> None:
    site = await _proposed(gateway, 3)
    await site.committed()
    sent = b"".join(payload for _, payload, _ in gateway.below.sent)
    assert not any(update.body in sent for update in site.updates.values())
    assert not any(gateway.reveals()[0][1].words in payload for _, payload, _ in gateway.below.sent)
