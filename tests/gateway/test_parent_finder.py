"""A child gateway follows its parent to the address that a real hub gives it."""

from __future__ import annotations

import asyncio
from pathlib import Path

import pytest
from fleetfed_testing.joined_hub import JoinedHub, hub  # noqa: F401
from fleetfed_testing.waiting import PATIENCE

from fleetfed.cloud_coordinator.authority.enrollment import commands
from fleetfed.gateway import parent_finder
from fleetfed.gateway.config import load
from fleetfed.gateway.parent_finder import ParentFinder
from fleetfed.shared.clock import DAY_MS, steady_ms
from fleetfed.shared.errors import RejectReason
from fleetfed.shared.node import gateway_search
from fleetfed.shared.trust.identity import Identity
from fleetfed.shared.wire.hub import BrokerAddress

SETTINGS = Path("ward/gateway/gateway.toml")
pytestmark = pytest.mark.long


def join_ward(joined: JoinedHub, *, north: str = "--broker old.example:1", options: str = "") -> ParentFinder:
    """Join a gateway below north, and return its finder."""
    joined.run(f"invite gateway --site north {north}")
    joined.run("invite gateway --site ward --upstream north")
    joined.run(f"join ward.invitation --dir ward {options}")
    return ParentFinder(SETTINGS)


def ask(finder: ParentFinder) -> None:
    finder.ask(Identity.load(finder.config.identity))


def replace_north(joined: JoinedHub) -> None:
    # It exits with 1, because no coordinator runs that could take the revocation.
    joined.run("invite gateway --site north --replace --broker new.example:2 --out new.invitation", code=1)


def address() -> tuple[str, int] | None:
    broker = load(SETTINGS).upstream.broker
    return None if broker is None else (broker.host, broker.port)


@pytest.mark.parametrize(("north", "before"), [("--broker old.example:1", ("old.example", 1)), ("", None)])
def test_gateway_without_its_parent_moves_to_the_new_address_and_keeps_it(
    hub: JoinedHub,  # noqa: F811
    monkeypatch: pytest.MonkeyPatch,
    north: str,
    before: tuple[str, int] | None,
) -> None:
    monkeypatch.setattr(gateway_search, "FIRST_QUESTION_MS", 50)
    monkeypatch.setattr(gateway_search, "_FIRST_QUESTION_JITTER_MS", 0)
    monkeypatch.setattr(parent_finder, "_CHECK_INTERVAL_SECONDS", 0.1)
    finder = join_ward(hub, north=north)
    ask(finder)
    assert (address(), finder.config) == (before, load(SETTINGS))
    replace_north(hub)
    # Only the missing parent may cause the question.
    monkeypatch.setattr(finder, "_check_in_at", steady_ms() + DAY_MS)
    moves = []
    running = finder.run(Identity.load(finder.config.identity), lambda: False, lambda: moves.append(finder.config))
    asyncio.run(asyncio.wait_for(running, PATIENCE))
    assert (address(), moves) == (("new.example", 2), [load(SETTINGS)])


def test_gateway_moves_at_its_start_although_the_replaced_parent_still_answers(hub: JoinedHub) -> None:  # noqa: F811
    finder = join_ward(hub)
    replace_north(hub)
    running = finder.run(Identity.load(finder.config.identity), lambda: True, lambda: None)
    asyncio.run(asyncio.wait_for(running, PATIENCE))
    assert address() == ("new.example", 2)


def test_host_in_the_gateways_own_settings_wins(hub: JoinedHub) -> None:  # noqa: F811
    finder = join_ward(hub, options="--set gateway.upstream.broker.host=old.example")
    before = finder.config
    replace_north(hub)
    ask(finder)
    assert finder.config == before == load(SETTINGS)


def test_other_settings_of_the_uplink_survive_a_move(hub: JoinedHub) -> None:  # noqa: F811
    finder = join_ward(hub, options="--set gateway.upstream.broker.keepalive=99")
    replace_north(hub)
    ask(finder)
    assert finder.config.upstream.broker is not None
    assert (address(), finder.config.upstream.broker.keepalive) == (("new.example", 2), 99)


@pytest.mark.parametrize("host", ["evil.example", 'x"\nsite = "evil', "https://evil.example"])
def test_hub_can_change_only_the_address_of_the_parent(
    hub: JoinedHub,  # noqa: F811
    monkeypatch: pytest.MonkeyPatch,
    host: str,
) -> None:
    finder = join_ward(hub)
    identity = {path: path.read_bytes() for path in finder.config.identity.rglob("*") if path.is_file()}
    monkeypatch.setattr(commands, "_parent_broker", lambda *_: BrokerAddress(host=host, port=3))
    ask(finder)
    assert address() == (("evil.example", 3) if host == "evil.example" else ("old.example", 1))
    assert load(SETTINGS).upstream.site == "north"
    assert {path: path.read_bytes() for path in identity} == identity


def test_hub_tells_a_revoked_gateway_nothing(hub: JoinedHub) -> None:  # noqa: F811
    finder = join_ward(hub)
    hub.run("revoke g-ward", code=1)
    replace_north(hub)
    ask(finder)
    assert (address(), hub.enroller.rejected[RejectReason.REVOKED]) == (("old.example", 1), 1)


def test_corrupt_answer_on_disk_falls_back_to_the_invitations_address(hub: JoinedHub) -> None:  # noqa: F811
    finder = join_ward(hub)
    ask(finder)
    (finder.config.state / "parent.toml").write_bytes(b"\0")
    assert address() == ("old.example", 1)


def test_top_tier_gateway_that_joins_again_as_a_child_leaves_the_hubs_broker(hub: JoinedHub) -> None:  # noqa: F811
    hub.run("invite gateway --site north --broker old.example:1")
    hub.run("invite gateway --site ward --broker ward.example")
    hub.run("join ward.invitation --dir ward")
    hub.run("invite gateway --site ward --replace --upstream north --out new.invitation", code=1)
    hub.run("join new.invitation --dir ward")
    assert address() == ("old.example", 1)
