"""The JSON messages with which any MQTT client follows and controls rounds (docs/how-to/mqtt.md). No I/O."""

from __future__ import annotations

import json
import math
import re
from dataclasses import dataclass, field, fields
from enum import StrEnum
from typing import Annotated, Any, Final

from fleetfed.shared import schema
from fleetfed.shared.clock import Milliseconds
from fleetfed.shared.control.errors import CommandError
from fleetfed.shared.control.replies import ReleaseRow, RoundRow, RoundStatus, RunStarted, RunSummary
from fleetfed.shared.control.tables import Reply, Table, to_table
from fleetfed.shared.schema import Length, Range, SchemaError
from fleetfed.shared.wire.codec import MUST_UNDERSTAND
from fleetfed.shared.wire.fields import Millis, Name
from fleetfed.shared.wire.messages import Command
from fleetfed.shared.wire.tasks import DEFAULT_TASK_NAME

MAX_REQUEST_BYTES: Final = 1024
"""This also limits a request's correlation data."""
_REQUEST_ID_PATTERN: Final = re.compile(r"[ -~]{0,64}")


class JsonCommand(StrEnum):
    """The commands that need no signature."""

    STATUS = Command.ROUND_STATUS.value
    START = Command.ROUND_START.value
    PAUSE = Command.ROUND_PAUSE.value
    RESUME = Command.ROUND_RESUME.value


@dataclass(frozen=True, kw_only=True)
class JsonRequest:
    """A request to the coordinator.

    Attributes:
        id: Printable ASCII, which the answer repeats. All commands but ``round.status`` need one, and run once per id.
        task: The task that the command is for.
        expires: The time after which a change is rejected, in unix milliseconds. 0 means never.
        rounds: How many rounds ``round.start`` runs. By default, the coordinator's ``[rounds]`` table decides.
    """

    command: JsonCommand
    id: Annotated[str, Length(0, 64)] = ""
    task: Name = DEFAULT_TASK_NAME
    expires: Millis = 0
    rounds: Annotated[int, Range(1, 1_000_000)] | None = field(default=None, metadata=MUST_UNDERSTAND)

    def arguments(self) -> Table:
        """Return the arguments of the equivalent signed command."""
        return {} if self.rounds is None else {"rounds": self.rounds}


@dataclass(frozen=True, kw_only=True)
class JsonAnswer(Reply):
    """The answer to a request. It has either a result or an error.

    Attributes:
        id: The request's id.
        error: A stable name of the reason for a rejection.
        detail: What went wrong and what to do.
        repeated: Whether this is the stored answer to an earlier request with this id. Nothing was executed now.
    """

    ok: bool
    id: str = ""
    result: RoundStatus | RunStarted | RunSummary | None = None
    error: str = ""
    detail: str = ""
    repeated: bool = False


class EventKind(StrEnum):
    """What an event reports."""

    ROUND = "round"
    RELEASE = "release"
    WARNING = "warning"


@dataclass(frozen=True, kw_only=True)
class JsonEvent(Reply):
    """A finished round, a new or changed release, or a new warning.

    Attributes:
        event: The name of the field that has the content.
        time: When the event was published, in unix milliseconds.
    """

    event: EventKind
    task: str
    time: Milliseconds
    round: RoundRow | None = None
    release: ReleaseRow | None = None
    warning: str = ""


def parse_object(payload: bytes) -> Table:
    """Parse a request's JSON.

    Raises:
        CommandError: It is too large, or is not a JSON object.
    """
    if len(payload) > MAX_REQUEST_BYTES:
        raise _invalid_request_error(f"it has {len(payload)} bytes, but the limit is {MAX_REQUEST_BYTES}")
    try:
        table = json.loads(payload)
    except (ValueError, RecursionError) as error:
        raise _invalid_request_error(f"it is not JSON ({error})") from error
    if not isinstance(table, dict):
        raise _invalid_request_error("it is not a JSON object")
    return table


def id_of(table: Table) -> str:
    """Return the id of a request that may be invalid. It is empty if the id is missing or invalid."""
    request_id = table.get("id")
    return request_id if isinstance(request_id, str) and _REQUEST_ID_PATTERN.fullmatch(request_id) else ""


def decode_request(table: Table) -> JsonRequest:
    """Check a parsed request.

    Raises:
        CommandError: A field is missing, unknown or invalid.
    """
    if unknown := table.keys() - {request_field.name for request_field in fields(JsonRequest)}:
        raise _invalid_request_error(f"the field {min(unknown)!r} is unknown")
    try:
        request = schema.build(JsonRequest, table)
    except SchemaError as error:
        raise _invalid_request_error(str(error)) from error
    if request.id != id_of(table):
        raise _invalid_request_error("its id is not printable ASCII")
    if not request.id and request.command is not JsonCommand.STATUS:
        raise _invalid_request_error(f"{request.command} needs an id, so that a redelivered copy is not executed again")
    if request.rounds is not None and request.command is not JsonCommand.START:
        raise _invalid_request_error(f"only {JsonCommand.START} takes rounds")
    return request


def encode(message: Reply | Table) -> bytes:
    """Return a message as one line of JSON. A number that is not finite becomes null."""
    table = to_table(message) if isinstance(message, Reply) else message
    return json.dumps(_replace_non_finite(table), separators=(",", ":"), default=bytes.hex).encode()


def _replace_non_finite(value: Any) -> Any:
    if isinstance(value, dict):
        return {key: _replace_non_finite(item) for key, item in value.items()}
    if isinstance(value, list):
        return [_replace_non_finite(item) for item in value]
    return None if isinstance(value, float) and not math.isfinite(value) else value


def _invalid_request_error(problem: str) -> CommandError:
    return CommandError(
        "invalid",
        f'the request is invalid: {problem}. Expected {{"command": "round.start", "id": "a new string"}}, optionally '
        f"with task, expires and rounds. The commands are {', '.join(JsonCommand)}.",
    )
