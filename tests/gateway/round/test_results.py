"""Results of the last rounds, as a gateway publishes them at its site."""

from __future__ import annotations

from typing import Any

import pytest
from fleetfed_testing.gateway_harness import GatewayHarness
from fleetfed_testing.round_events import HASH, PLAN, commit, name_of
from fleetfed_testing.signed_fleet import opened

from fleetfed.gateway.round.results import SiteResults
from fleetfed.gateway.round.saved_round import ChildContribution, SavedRound
from fleetfed.shared.errors import RejectReason
from fleetfed.shared.trust.certificates import Role
from fleetfed.shared.wire.chunks import split
from fleetfed.shared.wire.envelope import MessageKind
from fleetfed.shared.wire.messages import Proposal
from fleetfed.shared.wire.results import (
    KEPT_ROUNDS,
    MAX_LISTED_LEFT_OUT_UPDATES,
    Results,
    RoundResult,
    pack_ids,
    result_request,
    short_id,
)
from fleetfed.shared.wire.topics import Broadcast, MemberKind, Verb

DEVICES = ("d-0", "d-1", "d-2")


def published(gateway: GatewayHarness) -> Results:
    """Return the results that the site got last."""
    found = gateway.below.on(gateway.site.broadcast(Broadcast.RESULTS))
    return opened(found[-1], Results) if found else Results()


def hear(gateway: GatewayHarness, *rounds: RoundResult) -> None:
    gateway.receiver.receive(gateway.upstream.broadcast(Broadcast.RESULTS), gateway.fleet.results(*rounds))


async def accepted(gateway: GatewayHarness, round: int = 1) -> tuple[Any, dict[str, Any]]:
    """Run a round until the gateway's proposal; return the plan's hash and the updates."""
    gateway.present(*DEVICES)
    plan, hash = gateway.open_round(round)
    updates = {name: gateway.fleet.update(name, plan, hash, number=number) for number, name in enumerate(DEVICES)}
    for device, message in updates.items():
        gateway.update(device, message)
    await gateway.quiet()
    gateway.timer(120_000)
    await gateway.quiet()
    return hash, updates


async def revealed(gateway: GatewayHarness, *left_out: str) -> tuple[Any, dict[str, Any]]:
    """Run a round until the gateway's reveal; return the plan's hash and the updates."""
    hash, updates = await accepted(gateway)
    members = [message.id for device, message in updates.items() if device not in left_out]
    excluded = {updates[device].header.hash.hex(): "duplicate" for device in left_out}
    header = gateway.proposals()[-1][0]
    gateway.commit(gateway.fleet.commit(hash, header.hash, members, gateway=gateway.name, excluded=excluded))
    await gateway.quiet()
    return hash, updates


async def test_results_published_at_round_end_count_all_accepted_updates(gateway: GatewayHarness) -> None:
    hash, updates = await revealed(gateway)
    hear(gateway, RoundResult(round=1, plan=short_id(hash), version=2))
    assert published(gateway) == Results(), "the round is not over here"
    gateway.end_round(1, hash)
    await gateway.quiet()
    assert published(gateway).rounds == (RoundResult(round=1, plan=short_id(hash), version=2),)
    topics = [topic for topic, _, _ in gateway.below.sent]
    assert topics.index(gateway.site.broadcast(Broadcast.RESULTS)) < len(topics) - 1, "before the end of the round"
    assert published(gateway).rounds[0].reason_against(updates["d-1"].id) == ""


async def test_results_include_the_reason_for_an_update_excluded_by_the_commit(gateway: GatewayHarness) -> None:
    hash, updates = await revealed(gateway, "d-1")
    gateway.end_round(1, hash)
    hear(gateway, RoundResult(round=1, plan=short_id(hash), version=2))
    await gateway.quiet()
    (result,) = published(gateway).rounds
    assert [result.reason_against(updates[device].id) for device in DEVICES] == ["", "duplicate", ""]


async def test_results_with_many_exclusions_are_abridged_and_served_per_device(
    gateway: GatewayHarness, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("fleetfed.gateway.round.results.MAX_LISTED_LEFT_OUT_UPDATES", 1)
    hash, updates = await revealed(gateway, "d-1", "d-2")
    gateway.end_round(1, hash)
    hear(gateway, RoundResult(round=1, plan=short_id(hash), version=2))
    for device, message in updates.items():
        gateway.receiver.receive(gateway.site.up(MemberKind.DEVICE, device, Verb.UPDATE), result_request(message.id))
    await gateway.quiet()
    assert published(gateway).rounds == (RoundResult(round=1, plan=short_id(hash), version=2, abridged=True),)
    for device, message in updates.items():
        answer = opened(gateway.below.on(gateway.site.down(MemberKind.DEVICE, device, Verb.RECEIPT))[-1], Results)
        assert answer.about == short_id(message.id)
        assert answer.rounds[0].left_out == ({} if device == "d-0" else {"duplicate": answer.about})


async def test_a_device_whose_update_was_left_out_above_is_told(gateway: GatewayHarness) -> None:
    hash, updates = await revealed(gateway)
    gateway.end_round(1, hash)
    lost = pack_ids([updates["d-2"].id, b"somebody else's "])
    hear(gateway, RoundResult(round=1, plan=short_id(hash), version=2, left_out={"out_of_range": lost}))
    await gateway.quiet()
    assert published(gateway).rounds[0].left_out == {"out_of_range": short_id(updates["d-2"].id)}, (
        "nothing of other sites"
    )


@pytest.mark.parametrize("committed", [False, True])
async def test_results_report_late_when_the_gateway_sum_missed_the_round(
    gateway: GatewayHarness, committed: bool
) -> None:
    hash, _ = await (revealed(gateway) if committed else accepted(gateway))
    proposal = gateway.proposals()[-1][0].fields.message_id
    gateway.end_round(1, hash)
    left_out = {"late": short_id(proposal)} if committed else {}
    hear(gateway, RoundResult(round=1, plan=short_id(hash), version=2, left_out=left_out))
    await gateway.quiet()
    assert published(gateway).rounds == (RoundResult(round=1, plan=short_id(hash), reason="late"),)


async def test_results_of_an_aborted_round_include_the_coordinator_reason(gateway: GatewayHarness) -> None:
    hash, _ = await accepted(gateway)
    gateway.end_round(1, hash)
    hear(gateway, RoundResult(round=1, plan=short_id(hash), reason="below_minimum: 3 of 5"))
    await gateway.quiet()
    assert published(gateway).rounds == (RoundResult(round=1, plan=short_id(hash), reason="below_minimum: 3 of 5"),)


async def test_results_are_published_after_a_missed_round_end_and_a_crash(gateway: GatewayHarness) -> None:
    hash, updates = await revealed(gateway, "d-0")
    await gateway.crash()
    await gateway.start()
    gateway.open_round(2)
    await gateway.quiet()
    await gateway.crash()
    await gateway.start()
    hear(gateway, RoundResult(round=1, plan=short_id(hash), version=2))
    await gateway.quiet()
    before = published(gateway)
    assert before.rounds[0].reason_against(updates["d-0"].id) == "duplicate"
    await gateway.crash()
    gateway.below.sent.clear()
    await gateway.start()
    assert published(gateway) == before, "the broker may have lost it"


@pytest.mark.long
async def test_receipt_is_resent_for_an_update_from_many_rounds_ago(gateway: GatewayHarness) -> None:
    _, updates = await accepted(gateway)
    for number in range(2, KEPT_ROUNDS + 1):
        await accepted(gateway, number)
    gateway.open_round(KEPT_ROUNDS + 1)
    await gateway.quiet()
    first = split(updates["d-0"].id, updates["d-0"].encode(), chunk=700)[0]
    gateway.receiver.receive(gateway.site.up(MemberKind.DEVICE, "d-0", Verb.UPDATE), first)
    await gateway.quiet()
    assert [answer.reason for answer in gateway.receipts("d-0")] == [None] * (KEPT_ROUNDS + 1)
    assert gateway.receipts("d-0")[-1].header == updates["d-0"].header.hash


async def test_results_from_the_wrong_sender_are_rejected(gateway: GatewayHarness) -> None:
    hash, _ = await revealed(gateway)
    gateway.end_round(1, hash)
    liar = gateway.fleet.signer("g-other", Role.GATEWAY, "other")
    results = Results(rounds=(RoundResult(round=1, plan=short_id(hash), version=9),))
    message = liar.sign(MessageKind.RESULTS, results, now=gateway.fleet.now)
    gateway.receiver.receive(gateway.upstream.broadcast(Broadcast.RESULTS), message.encode())
    await gateway.quiet()
    assert published(gateway) == Results()
    assert gateway.rejections.snapshot() == {RejectReason.WRONG_SENDER: 1}


async def test_results_are_published_for_a_round_with_only_a_child_gateway(gateway: GatewayHarness) -> None:
    fleet = gateway.fleet
    gateway.present("g-below", kind=MemberKind.GATEWAY)
    plan, hash = gateway.open_round()
    child = fleet.signer("g-below", Role.GATEWAY, "below")
    update = fleet.update("d-9", plan, hash, site="below")
    message = child.sign(
        MessageKind.PROPOSE, Proposal(plan=hash, headers=(update.header.encode(),)), now=fleet.now, round=1
    )
    gateway.say(MemberKind.GATEWAY, "g-below", Verb.PROPOSE, message)
    await gateway.quiet()
    gateway.timer(120_000)
    await gateway.quiet()
    assert gateway.proposals()
    gateway.end_round(1, hash)
    hear(gateway, RoundResult(round=1, plan=short_id(hash), version=2))
    await gateway.quiet()
    assert published(gateway).rounds == (RoundResult(round=1, plan=short_id(hash), reason="late"),), "no commit came"


def test_abridged_result_still_tells_a_child_gateway_that_its_sum_was_missing() -> None:
    missing = ChildContribution(name_of("proposal"), {name_of("x/0"): "low"})
    outliers = {name_of(f"d-{number}"): "outlier" for number in range(MAX_LISTED_LEFT_OUT_UPDATES)}
    record = SavedRound(
        plan=PLAN, hash=HASH, void=outliers, children={"g-low": missing}, commit=commit("x"), reveal=name_of("reveal")
    )
    results = SiteResults()
    results.add_round(record)
    results.take_upstream(Results(rounds=(RoundResult(round=1, plan=short_id(HASH), version=2),)))
    (published,) = results.published().rounds
    assert published.abridged
    assert published.left_out == {"late": short_id(missing.proposal)}
