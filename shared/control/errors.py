"""Define the errors of operators' commands; importing them loads no MQTT client.

::

    FleetFedError
    ├── CommandError         the coordinator rejects a command; raised in the coordinator
    ├── CommandFailedError   a command failed
    ├── NoAnswerError        the broker or the coordinator did not answer
    └── RejectedError        the coordinator rejected the command; raised in the client
"""

from __future__ import annotations

from typing import Final

from fleetfed.shared.errors import FleetFedError

CLOCK_ERROR_LABEL: Final = "clock"
"""Error label of a command that had expired when it arrived; the response's timestamp is the coordinator's time."""

UNKNOWN_COMMAND_LABEL: Final = "unknown_command"
"""Error label of a command that this coordinator does not know, perhaps because it is too old."""


class CommandError(FleetFedError):
    """The coordinator rejects a command.

    Attributes:
        label: A stable name of the reason, for programs.
        detail: What went wrong and what to do.
    """

    def __init__(self, label: str, detail: str) -> None:
        self.label = label
        self.detail = detail
        super().__init__(label, detail)


class CommandFailedError(FleetFedError):
    """A command failed; the message gives the cause and the fix."""


class NoAnswerError(FleetFedError):
    """The broker or the coordinator did not answer. The message suggests what to check."""


class RejectedError(FleetFedError):
    """The coordinator rejected the command.

    Attributes:
        label: A stable name of the reason, for programs.
        detail: What went wrong and what to do.
    """

    def __init__(self, label: str, detail: str) -> None:
        self.label = label
        self.detail = detail
        super().__init__(label, detail)

    def __str__(self) -> str:
        return f"the coordinator rejected the command: {self.detail or self.label}"
