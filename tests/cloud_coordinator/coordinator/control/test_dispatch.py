"""Commands are validated by name, and recorded in the audit log."""

from __future__ import annotations

from typing import Any

import pytest
from fleetfed_testing.coordinator_harness import World, facts

from fleetfed.shared.audit.log import LOG_FILE_NAME, AuditLog, read_log
from fleetfed.shared.control.states import State
from fleetfed.shared.errors import StorageError
from fleetfed.shared.trust.certificates import Role
from fleetfed.shared.wire.envelope import MessageKind
from fleetfed.shared.wire.messages import Command, Revocations
from tests.cloud_coordinator.coordinator.retained import state


async def test_unknown_command_error_names_it_and_suggests_upgrade(world: World) -> None:
    answer = await world.ask("round.foresee", number=7)
    assert (answer.error, answer.detail) == (
        "unknown_command",
        "the command round.foresee is unknown. Upgrade the coordinator.",
    )


@pytest.mark.long_cases
@pytest.mark.parametrize(
    ("arguments", "words"),
    [
        ({"selection": {"frction": 0.5}}, "did you mean 'fraction'"),
        ({"selection": {"fraction": 1.5}}, "not between 0 and 1"),
        ({"selection": {"fraction": "all"}}, "expected float, found str"),
        ({"training": {"epochs": 0}}, "training.epochs"),
        ({"deadline": 10.0, "expires": 5.0}, "must be later than `deadline`"),
        ({"rounds": True}, "expected int, found bool"),
        ({"target": 95}, "accuracy cannot exceed 1. Write 0.95 for 95 %"),
    ],
)
async def test_invalid_argument_error_names_the_argument(world: World, arguments: dict[str, Any], words: str) -> None:
    before = facts(world)
    answer = await world.ask(Command.ROUND_START, **arguments)
    assert answer.error == "invalid"
    assert words in answer.detail
    assert facts(world) == before


@pytest.mark.long
async def test_audit_log_records_accepted_and_rejected_mutating_commands(world: World) -> None:
    authority = world.fleet.signer("authority", Role.AUTHORITY, "_")
    await world.ask(Command.ROUND_STATUS)
    await world.ask(Command.MODEL_SHOW, version=99)
    await world.ask(Command.ROUND_START, rounds=2)
    await world.ask(Command.ROUND_RESUME)
    for version, serials in ((1, (70, 77)), (2, (70, 77, 78))):
        signed = authority.sign(
            MessageKind.REVOCATIONS, Revocations(version=version, serials=serials), now=world.clock.now
        )
        await world.ask(Command.KEYS_REVOKE, revocations=signed.encode())
    report = read_log(world.config.state / LOG_FILE_NAME, key=world.identity.key.public)
    assert report.problem == ""
    assert [entry.who for entry in report.entries] == ["fleetfed", *["op"] * 4]
    assert [(entry.what, entry.about, entry.rejected) for entry in report.entries] == [
        ("log.begin", {}, ""),
        ("round.start", {"rounds": 2}, ""),
        ("round.resume", {}, "not_paused"),
        ("keys.revoke", {"revoked": [70, 77]}, ""),
        ("keys.revoke", {"revoked": [78]}, ""),
    ]


async def test_a_command_that_cannot_be_logged_is_not_confirmed(world: World, monkeypatch: pytest.MonkeyPatch) -> None:
    def full(*_: object, **__: object) -> None:
        raise StorageError("no space left")

    monkeypatch.setattr(AuditLog, "append", full)
    with pytest.raises(StorageError):
        await world.ask(Command.ROUND_START, rounds=2)
    monkeypatch.undo()
    await world.restart()
    assert state(world) is State.IDLE
