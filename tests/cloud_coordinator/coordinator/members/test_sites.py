"""The coordinator's rows of sites, in a fleet with three tiers."""

from __future__ import annotations

from dataclasses import replace

import pytest
from fleetfed_testing.coordinator_harness import World
from fleetfed_testing.site_tree import PARENTS, SiteTree, running_tree

from fleetfed.shared.trust.certificates import Role
from fleetfed.shared.wire.devices import DeviceOutcome, DeviceSummary
from fleetfed.shared.wire.messages import MemberState, SiteCounts, SiteReport
from fleetfed.shared.wire.topics import MemberKind

READY = MemberState.READY
LOST = MemberState.LOST
MINUTE_MS = 60_000


@pytest.fixture
async def tree(world: World) -> SiteTree:
    return await running_tree(world)


async def revoke(tree: SiteTree, site: str) -> None:
    signed = tree.world.fleet.revocations(1, (tree.serial(site),))
    assert not (await tree.world.ask("keys.revoke", revocations=signed)).error


def claim(*path: str) -> SiteReport:
    return SiteReport(path=path, state=READY, counts=SiteCounts(devices=9, ready=9))


@pytest.mark.long
async def test_each_site_follows_its_parent_and_counts_only_its_own_devices(tree: SiteTree) -> None:
    rows = await tree.rows()
    assert [(site, row["parent"], row["depth"]) for site, row in rows.items()] == [
        ("north", "", 0),
        ("east", "north", 1),
        ("south", "north", 1),
        ("ward", "south", 2),
        ("west", "", 0),
    ]
    assert {(row["state"], row["devices"], row["ready"]) for row in rows.values()} == {("ready", 2, 2)}


async def test_pages_of_sites_keep_the_order_of_the_tree(tree: SiteTree) -> None:
    first = (await tree.world.ask("fleet.list", limit=3)).result
    second = (await tree.world.ask("fleet.list", after=first["next"])).result
    assert [row["site"] for row in first["gateways"] + second["gateways"]] == list(PARENTS)


@pytest.mark.long
async def test_site_that_never_connected_is_invited_even_behind_a_dead_parent(world: World) -> None:
    tree = SiteTree(world)
    await tree.publish()
    await tree.start("north", "west", "south", "east")
    await tree.announce("south", LOST)
    await world.restart()
    row = (await tree.rows())["ward"]
    assert (row["state"], row["last_contact"]) == ("invited", 0)


async def test_dead_site_is_down_and_the_site_behind_it_is_unreachable_until_it_returns(tree: SiteTree) -> None:
    await tree.announce("south", LOST)
    expected = {"south": "down", "ward": "unreachable"}
    assert await tree.states() == expected
    assert (await tree.world.ask("round.status")).result["sites_not_ready"] == expected
    assert {site: row["lost"] for site, row in (await tree.rows()).items() if row["lost"]} == {"south": 2, "ward": 2}
    await tree.announce("south", READY)
    assert await tree.states() == {}


async def test_status_counts_the_ready_gateways_of_all_tiers(tree: SiteTree) -> None:
    assert (await tree.world.ask("round.status")).result["gateways_ready"] == 5
    await tree.announce("south", LOST)
    assert (await tree.world.ask("round.status")).result["gateways_ready"] == 3


@pytest.mark.long
async def test_dead_site_keeps_its_row_after_everything_above_it_restarts(tree: SiteTree) -> None:
    world = tree.world
    await tree.announce("ward", LOST)
    before = (await tree.rows())["ward"]
    await world.pass_time(60 * MINUTE_MS)
    await world.restart()
    await tree.start("north", "west", "south", "east")
    assert await tree.states() == {"ward": "down"}
    after = (await tree.rows())["ward"]
    assert (after["devices"], after["last_contact"]) == (2, before["last_contact"])
    assert (await world.ask("fleet.devices", site="ward")).result["sites_not_ready"] == {"ward": "down"}
    assert "sites_not_ready" not in (await world.ask("fleet.devices", site="east")).result


@pytest.mark.long
async def test_last_contact_of_a_quiet_site_survives_a_crash(tree: SiteTree) -> None:
    world = tree.world
    await world.pass_time(60 * MINUTE_MS)
    world.coordinator.timer()
    await world.restart()
    assert (await tree.rows())["west"]["last_contact"] == world.clock.now


async def test_site_that_does_not_return_to_a_restarted_broker_is_down(tree: SiteTree) -> None:
    fleet = tree.world.coordinator.fleet
    saved = dict(fleet.presences)
    fleet.await_presences()
    for gateway, presence in saved.items():
        # A broker that has loaded an old save still retains the presence of a gateway that is gone.
        fleet.update_presence(gateway, presence, live=gateway != "g-west")
    assert await tree.states() == {"west": "down"}
    assert fleet.update_presence("g-west", saved["g-west"])
    assert await tree.states() == {}


@pytest.mark.long_cases
@pytest.mark.parametrize("site", ["west", "ward"])
async def test_replacement_inherits_the_row_and_is_not_ready_without_the_devices(tree: SiteTree, site: str) -> None:
    await revoke(tree, site)
    tree.gateways[site] = f"g-{site}-2"
    await tree.publish()
    row = (await tree.rows())[site]
    assert (row["id"], row["state"], row["devices"]) == (f"g-{site}-2", "down", 2)
    await tree.start(site, devices=0)
    await tree.world.restart()
    await tree.start("north", "south", "east", *({"west", "ward"} - {site}))
    await tree.start(site, devices=0)
    assert await tree.states() == {site: "no_devices"}
    assert (await tree.rows())[site]["lost"] == 2
    await tree.start(site, devices=1)
    assert await tree.states() == {}


@pytest.mark.long
async def test_site_whose_devices_were_all_removed_is_ready(tree: SiteTree) -> None:
    for device in ("ward-0", "ward-1"):
        tree.members["ward"].remove(MemberKind.DEVICE, device)
    await tree.report("ward")
    row = (await tree.rows())["ward"]
    assert (row["state"], row["devices"]) == ("ready", 0)


@pytest.mark.long
async def test_revoked_gateway_loses_its_row_and_its_child_is_down(tree: SiteTree) -> None:
    await revoke(tree, "south")
    assert "south" not in await tree.rows()
    del tree.gateways["south"]
    await tree.publish()
    await tree.world.restart()
    await tree.start("north", "west", "east")
    rows = await tree.rows()
    assert "south" not in rows
    assert (rows["ward"]["state"], rows["ward"]["notes"]) == ("down", ["its parent south has no gateway"])


@pytest.mark.long
async def test_removed_site_that_is_invited_again_has_never_connected(tree: SiteTree) -> None:
    await revoke(tree, "ward")
    del tree.gateways["ward"]
    await tree.publish()
    assert "ward" not in await tree.rows()
    tree.gateways["ward"] = "g-ward-2"
    await tree.publish()
    assert await tree.states() == {"ward": "invited"}


@pytest.mark.long_cases
@pytest.mark.parametrize(
    ("liar", "path"),
    [("west", ("g-ward",)), ("west", ("g-south", "g-ward")), ("east", ("g-ward",)), ("north", ("g-ward",))],
)
async def test_gateway_cannot_report_on_a_site_that_is_placed_elsewhere(
    tree: SiteTree, liar: str, path: tuple[str, ...]
) -> None:
    await tree.announce("ward", LOST)
    honest = tree.count(liar)
    await tree.report(liar, replace(honest, sites=(*honest.sites, claim(*path), claim("g-ghost"))))
    rows = await tree.rows()
    assert list(rows) == list(PARENTS)
    assert (rows["ward"]["state"], rows["ward"]["devices"]) == ("down", 2)
    top_tier = "west" if liar == "west" else "north"
    assert rows[top_tier]["notes"] == ["reports on unknown sites (2): run `fleetfed keys publish`"]


@pytest.mark.long
async def test_gateway_cannot_list_devices_of_a_site_that_is_placed_elsewhere(tree: SiteTree) -> None:
    await tree.list_devices("west", *(DeviceSummary(id=site, site=site, state=READY) for site in ("west", "ward")))
    assert [row["site"] for row in (await tree.world.ask("fleet.devices")).result["devices"]] == ["west"]


async def test_list_is_accepted_only_from_the_authority_and_never_goes_back(tree: SiteTree) -> None:
    world = tree.world
    older = tree.signed_list()
    del tree.gateways["ward"]
    assert (await world.ask("keys.sites", sites=tree.signed_list("op", Role.OPERATOR))).error == "not_the_authoritys"
    assert "ward" in await tree.rows()
    await tree.publish()
    await world.restart()
    await world.ask("keys.sites", sites=older)
    assert "ward" not in await tree.rows()


@pytest.mark.long
async def test_version_of_a_list_that_is_no_longer_trusted_does_not_block_later_lists(tree: SiteTree) -> None:
    world = tree.world
    await tree.publish()
    await tree.rows()
    world.coordinator.timer()
    # After a stolen authority is replaced, its stored list fails verification in the same way.
    world.coordinator.context.store.put_document("site_list", tree.signed_list("op", Role.OPERATOR))
    await world.restart()
    assert list(await tree.rows()) == list(PARENTS)
    successor = SiteTree(world)
    del successor.gateways["ward"]
    await successor.publish()
    assert "ward" not in await tree.rows()


@pytest.mark.long
async def test_list_in_the_identity_is_used_before_any_command(world: World) -> None:
    tree = SiteTree(world)
    world.identity = replace(world.identity, sites=tree.signed_list())
    await world.restart()
    assert await tree.states() == dict.fromkeys(PARENTS, "invited")


@pytest.mark.long
async def test_without_a_list_only_direct_gateways_get_a_durable_row(world: World) -> None:
    tree = SiteTree(world)
    await tree.start("north", "south")
    await world.restart()
    assert await tree.states() == {"north": "down"}


@pytest.mark.long
async def test_nested_site_is_shown_by_name_or_gateway_with_its_own_devices(tree: SiteTree) -> None:
    await tree.list_devices("north", *(DeviceSummary(id=f"{s}-0", site=s, state=READY) for s in ("north", "ward")))
    for name in ("ward", "g-ward"):
        shown = (await tree.world.ask("fleet.show", id=name)).result
        assert (shown["id"], [device["id"] for device in shown["members"]]) == ("g-ward", ["ward-0"])
    await tree.announce("south", LOST)
    (device,) = (await tree.world.ask("fleet.devices", site="ward")).result["devices"]
    assert (device["gateway"], device["notes"]) == ("g-ward", ["its gateway is offline"])


@pytest.mark.long
async def test_nested_gateway_that_is_too_old_is_named_with_the_field(tree: SiteTree) -> None:
    await tree.announce("ward", MemberState.NOT_READY, too_old="policy.limit")
    row = (await tree.rows())["ward"]
    assert row["state"] == "not_ready"
    assert "policy.limit" in row["notes"][0]
    assert any(
        "too old" in text and "g-ward" in text for text in (await tree.world.ask("round.status")).result["warnings"]
    )


@pytest.mark.long
async def test_plan_leaves_out_the_site_of_an_unsupported_gateway_that_its_parent_admits(tree: SiteTree) -> None:
    await tree.announce("ward", MemberState.READY, software="fleetfed-gateway 0.4.0")
    listed = (DeviceSummary(id=f"{site}-0", site=site, state=READY) for site in ("south", "ward"))
    await tree.list_devices("north", *listed)
    await tree.world.ask("round.start", rounds=1)
    assert tree.world.quarantined() == {"ward-0"}


async def test_no_warning_blames_the_deadline_for_a_site_that_is_down(tree: SiteTree) -> None:
    async def deadline_warnings() -> list[str]:
        return [text for text in (await tree.world.ask("round.status")).result["warnings"] if "--deadline" in text]

    since = tree.world.clock.now - 60 * MINUTE_MS
    device = DeviceSummary(id="ward-0", site="ward", state=LOST, since=since, outcome=DeviceOutcome.SILENT)
    await tree.list_devices("north", device)
    assert await deadline_warnings()
    await tree.announce("ward", LOST)
    assert not await deadline_warnings()


@pytest.mark.long
async def test_aborted_round_names_the_site_that_went_down_instead_of_the_deadline(tree: SiteTree) -> None:
    world = tree.world
    await tree.list_devices("north", DeviceSummary(id="ward-0", site="ward", state=READY))
    await world.ask("round.start", rounds=1)
    await world.pass_time(2000)
    await tree.announce("ward", LOST)
    await world.pass_time(60 * MINUTE_MS)
    first = (await world.ask("round.list")).result["rounds"][-1]
    assert first["remedy"].startswith("site ward went down during the round")


async def test_status_shows_awaited_members_of_nested_sites_with_their_own_sites(tree: SiteTree) -> None:
    world = tree.world
    assert not (await world.ask("round.start", rounds=1)).error
    awaited = {"south": ["south-1", "g-ward"], "north": ["north-1", "g-east", "g-south"]}
    for site, members in awaited.items():
        count = tree.members[site].device_count(
            site, model_version=1, round=1, answered=0, expected=1, awaited=members, until=world.clock.now + MINUTE_MS
        )
        await tree.report(site, count)
    text = (await world.ask("round.status")).result["awaited"]
    assert text.startswith("g-east (east), g-ward (ward), g-west, north-1 (north), south-1 (south), at most")


@pytest.mark.long_cases
@pytest.mark.parametrize("site", ["west", "east"])
async def test_gateway_is_listed_with_its_cause_while_it_is_not_ready(tree: SiteTree, site: str) -> None:
    await tree.announce(site, READY, problem="no_trust")
    assert await tree.states() == {site: "not_ready"}
    assert "not ready: no_trust" in (await tree.rows())[site]["notes"]
    await tree.announce(site, READY)
    assert await tree.states() == {}
