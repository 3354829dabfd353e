"""Covers a stolen gateway: it harms only its own sites, and only until it is replaced."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import pytest
from fleetfed_testing.coordinator_harness import World
from fleetfed_testing.scripted_gateway import ScriptedGateway, members_of

from fleetfed.shared.control.access import NOT_ALLOWED_LABEL
from fleetfed.shared.errors import RejectReason
from fleetfed.shared.trust.certificates import Role
from fleetfed.shared.wire.envelope import MessageKind
from fleetfed.shared.wire.messages import Request
from fleetfed.shared.wire.topics import Verb


async def test_a_gateway_cannot_propose_the_updates_of_another_gateways_site(opened: Callable[..., Any]) -> None:
    round_ = await opened()
    world, thief, victim = round_.world, round_.north, round_.south
    plan, plan_hash, ring = world.plan()
    headers = [update.message.header.encode() for update in victim.train(plan, plan_hash, ring)]
    for gateway in (thief, victim):
        await world.deliver(gateway.name, Verb.PROPOSE, gateway.propose(plan, plan_hash, headers))
    stolen, own = world.commits(thief.name)[-1][0], world.commits(victim.name)[-1][0]
    assert (members_of(stolen), set(stolen.excluded.values())) == ([], {RejectReason.WRONG_SITE})
    assert len(members_of(own)) == len(victim.devices)


@pytest.mark.long
async def test_the_search_of_a_revoked_gateway_leaves_out_no_device_of_its_successor(
    opened: Callable[..., Any],
) -> None:
    round_ = await opened(start_when=3)
    world, thief, honest = round_.world, round_.north, round_.south
    plan, plan_hash, ring = world.plan()
    headers = [update.message.header.encode() for update in thief.train(plan, plan_hash, ring)]
    await world.deliver(thief.name, Verb.PROPOSE, thief.propose(plan, plan_hash, headers))
    commit, commit_hash, _ = world.commits(thief.name)[-1]
    garbage = bytes(8 * ring.layout.n_words)
    await world.deliver(thief.name, Verb.REVEAL, thief.reveal(plan, ring, commit, commit_hash, words=garbage))
    await world.run_round(honest)
    await world.pass_time(1_000)
    assert world.quarantined() & set(thief.devices)

    revocations = world.fleet.revocations(2, (thief.signer.certificate.serial,))
    assert not (await world.ask("keys.revoke", revocations=revocations)).error
    await world.join(ScriptedGateway(world.fleet, "successor", thief.devices))
    await world.ask("round.abort")
    await world.ask("round.start")
    await world.pass_time(60_000)
    assert world.plan()[0].round > plan.round + 1
    assert not world.quarantined()


@pytest.mark.long
async def test_a_gateway_that_lists_a_foreign_device_does_not_change_who_may_quarantine_it(world: World) -> None:
    thief = ScriptedGateway(world.fleet, "south", [])
    north = ScriptedGateway(world.fleet, "north", ["a", "b", "c"])
    await world.join(thief, north)
    await world.ask("round.start")
    await world.run_round(north, thief)
    thief.devices = ["a"]
    await world.hear(thief.name, Verb.DEVICES, thief.listed(now=world.clock.now))

    errors = {}
    for site in ("south", "north"):
        signer = world.fleet.signer(f"op-{site}", Role.OPERATOR, site)
        request = Request(command="fleet.quarantine", arguments={"id": "a"})
        message = signer.sign(MessageKind.REQUEST, request, now=world.clock.now, lifetime=60_000)
        errors[site] = (await world.ask_again(message, f"op-{site}")).error
    assert errors == {"south": NOT_ALLOWED_LABEL, "north": ""}
