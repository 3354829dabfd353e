"""Track whether the coordinator's database is behind the fleet."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Final

READING_BROKER_MESSAGE: Final = "a connection to the broker, and its retained messages"
"""What the catch-up waits for at every start."""


@dataclass(slots=True, kw_only=True)
class Lag:
    """Whether, and why, the coordinator is behind the fleet. Call `Membership.update` after a change.

    Attributes:
        behind: What the catch-up waits for, if anything. Meanwhile no round opens and no manifest or plan is published.
        outdated: A warning if most gateways report a later model version than the database has.
        has_read: Whether the broker's retained messages were read, so that they may be replaced.
        opens_rounds: False in a process that only catches up.
    """

    behind: str = ""
    outdated: str = ""
    has_read: bool = True
    opens_rounds: bool = True

    @property
    def reason(self) -> str:
        """What the coordinator waits for, or an empty string if it is up to date."""
        return self.behind or self.outdated
