"""Covers what each role may do, for every command."""

from __future__ import annotations

from typing import Any

import pytest
from fleetfed_testing.coordinator_harness import World, facts
from fleetfed_testing.scripted_gateway import ScriptedGateway

from fleetfed.shared.audit.log import LOG_FILE_NAME, read_log
from fleetfed.shared.control.access import NOT_ALLOWED_LABEL
from fleetfed.shared.control.commands import OPERATIONS
from fleetfed.shared.trust.certificates import Role
from fleetfed.shared.wire.envelope import MessageKind
from fleetfed.shared.wire.messages import Command, Request

ROLES = {"viewer": (Role.VIEWER, "_"), "site operator": (Role.OPERATOR, "north"), "operator": (Role.OPERATOR, "_")}
READERS, SITE, FLEET = {*ROLES}, {"site operator", "operator"}, {"operator"}
ROLES["key publisher"] = (Role.KEY_PUBLISHER, "_")
KEYS = {"key publisher", "operator"}
ALLOWED: dict[str, tuple[set[str], dict[str, Any]]] = {
    "round.start": (FLEET, {}),
    "round.check": (READERS, {}),
    "round.evaluate": (FLEET, {}),
    "round.pause": (FLEET, {}),
    "round.resume": (FLEET, {}),
    "round.abort": (FLEET, {}),
    "round.status": (READERS, {}),
    "round.list": (READERS, {}),
    "round.contributors": (READERS, {"round": 1}),
    "round.costs": (READERS, {}),
    "data.query": (FLEET, {}),
    "data.result": (FLEET, {"round": 1}),
    "model.upload": (FLEET, {"name": "model", "size": 1, "offset": 0, "data": b"x"}),
    "model.download": (READERS, {"version": 1, "name": "card", "offset": 0}),
    "model.publish": (FLEET, {"upload": "00"}),
    "model.list": (READERS, {}),
    "model.show": (READERS, {}),
    "model.metrics": (READERS, {}),
    "model.rollback": (FLEET, {"version": 1}),
    "release.list": (READERS, {}),
    "release.promote": (FLEET, {"site": "north"}),
    "release.rollback": (FLEET, {}),
    "release.hold": (FLEET, {}),
    "fleet.list": (READERS, {}),
    "fleet.show": (READERS, {"id": "a"}),
    "fleet.devices": (READERS, {}),
    "fleet.reported": (READERS, {}),
    "fleet.quarantine": (SITE, {"id": "a"}),
    "fleet.unquarantine": (SITE, {"id": "a"}),
    "fleet.withdraw": (FLEET, {"id": "a"}),
    "keys.revoke": (KEYS, {"revocations": b"x"}),
    "keys.sites": (KEYS, {"sites": b"x"}),
    "keys.publish": (KEYS, {"bundle": b"x"}),
    "audit.list": (READERS, {}),
    "json.allow": (FLEET, {"id": "op", "certificate": b"x"}),
    "json.deny": (FLEET, {"id": "op"}),
    "task.list": (READERS, {}),
    "task.add": (FLEET, {"name": "camera"}),
    "task.remove": (FLEET, {"name": "camera"}),
}
"""The roles that may give each command, and arguments that it decodes."""


def test_permission_and_operation_tables_cover_every_command() -> None:
    assert {*ALLOWED} == {*Command} == {*OPERATIONS}


@pytest.mark.parametrize("role", ROLES)
@pytest.mark.long
async def test_commands_are_authorized_by_role_and_denials_are_audited(
    world: World, north: ScriptedGateway, role: str
) -> None:
    world.fleet.signer("op", *ROLES[role])
    for command, (roles, arguments) in ALLOWED.items():
        OPERATIONS[command].from_arguments(arguments)
        await world.pass_time(200)
        before = facts(world), world.coordinator.quarantine.current
        answer = await world.ask(command, **arguments)
        assert (answer.error != NOT_ALLOWED_LABEL) == (role in roles), command
        if role not in roles:
            assert (facts(world), world.coordinator.quarantine.current) == before
    logged = [
        entry.what
        for entry in read_log(world.config.state / LOG_FILE_NAME).entries
        if entry.rejected == NOT_ALLOWED_LABEL
    ]
    rejected = [command for command, (roles, _) in ALLOWED.items() if role not in roles]
    assert logged == [command for command in rejected if command != "round.status"]
    assert (world.config.state / "uploads").exists() == (role == "operator")


@pytest.mark.long_cases
@pytest.mark.parametrize("command", ["fleet.quarantine", "fleet.unquarantine"])
@pytest.mark.parametrize(("device", "words"), [("a", "a is at site north"), ("z", "no gateway lists z")])
async def test_site_operator_cannot_manage_devices_of_other_sites(
    world: World, north: ScriptedGateway, command: str, device: str, words: str
) -> None:
    world.fleet.signer("op", Role.OPERATOR, "south")
    answer = await world.ask(command, id=device)
    assert (answer.error, words in answer.detail) == (NOT_ALLOWED_LABEL, True)
    assert not world.coordinator.quarantine.devices


async def test_a_site_operator_cannot_undo_a_withdrawal(world: World, north: ScriptedGateway) -> None:
    await world.ask("fleet.withdraw", id="a")
    body = Request(command="fleet.unquarantine", arguments={"id": "a"})
    signer = world.fleet.signer("carol", Role.OPERATOR, "north")
    answer = await world.ask_again(
        signer.sign(MessageKind.REQUEST, body, now=world.clock.now, lifetime=60_000), "carol"
    )
    assert (answer.error, "a was withdrawn" in answer.detail) == (NOT_ALLOWED_LABEL, True)
    assert not (await world.ask("fleet.unquarantine", id="a")).result["quarantined"]


async def test_replay_of_denied_command_fails_after_device_is_listed(world: World) -> None:
    body = Request(command="fleet.quarantine", arguments={"id": "a"})
    signer = world.fleet.signer("op", Role.OPERATOR, "north")
    message = signer.sign(MessageKind.REQUEST, body, now=world.clock.now, lifetime=60_000)
    assert (await world.ask_again(message)).error == NOT_ALLOWED_LABEL
    await world.join(ScriptedGateway(world.fleet, "north", ["a"]))
    assert (await world.ask_again(message)).error == NOT_ALLOWED_LABEL
    assert (await world.ask("fleet.quarantine", id="a")).result["quarantined"]


@pytest.mark.long_cases
@pytest.mark.parametrize("name", ["coordinator.db", "../state/audit.jsonl"])
async def test_audit_list_serves_only_audit_files(world: World, name: str) -> None:
    assert (await world.ask("audit.list")).result == {"files": ["audit.head", "audit.jsonl"]}
    assert (await world.ask("audit.list", file=name)).error == "no_such_file"
