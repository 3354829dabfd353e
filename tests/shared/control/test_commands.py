"""Commands and their replies are checked when they are decoded."""

from __future__ import annotations

from typing import Any

import pytest

from fleetfed.shared.control import commands
from fleetfed.shared.control.errors import CommandError, CommandFailedError
from fleetfed.shared.wire.messages import Command


def test_every_command_has_a_class() -> None:
    assert commands.OPERATIONS.keys() == set(Command)


@pytest.mark.parametrize(
    "operation",
    [
        commands.PauseRounds(),
        commands.ListRounds(limit=3),
        commands.PublishModel(upload="00"),
        commands.UploadPart(name=commands.ModelFile.CARD, size=1, offset=0, data=b"x"),
        commands.StartRounds(settings={"training": {"epochs": 2}, "privacy": None}),
    ],
)
def test_command_round_trips_through_its_arguments(operation: commands.Operation[Any]) -> None:
    assert commands.OPERATIONS[operation.command].from_arguments(operation.arguments()) == operation


@pytest.mark.parametrize(
    ("command", "arguments", "detail"),
    [
        (Command.ROUND_PAUSE, {"now": True}, "now: no such argument"),
        (Command.ROUND_LIST, {"limit": 0}, "limit: 0"),
        (Command.ROUND_LIST, {"limit": True}, "limit: expected int"),
        (Command.ROUND_EVALUATE, {"fraction": 0}, "greater than 0"),
        (Command.ROUND_ABORT, {"reason": "a\0b"}, "NUL"),
        (Command.MODEL_ROLLBACK, {}, "version"),
        (Command.MODEL_PUBLISH, {}, "upload: this value is missing"),
        (Command.MODEL_PUBLISH, {"file": "a", "upload": "00"}, "file: no such argument"),
        (Command.MODEL_UPLOAD, {"name": "../x", "size": 1, "offset": 0, "data": b"x"}, "model, card"),
    ],
)
def test_invalid_arguments_are_rejected(command: Command, arguments: dict[str, Any], detail: str) -> None:
    with pytest.raises(CommandError) as caught:
        commands.OPERATIONS[command].from_arguments(arguments)
    assert caught.value.label == "invalid"
    assert detail in caught.value.detail


def test_an_invalid_reply_is_an_error_that_names_the_field() -> None:
    with pytest.raises(CommandFailedError, match=r"round\.contributors .*total"):
        commands.ListContributors(round=1).reply({"devices": []})
