"""Read a presence of any format, so that a member with an older or newer program is named as that.

Every format keeps the entries ``format``, ``software``, ``session`` and ``life`` of a presence as they are.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import Annotated, Final

from fleetfed.shared.schema import Length
from fleetfed.shared.version import FIRST_FORMAT, FORMAT, OTHER_FORMAT, other_format
from fleetfed.shared.wire import codec, limits
from fleetfed.shared.wire.fields import Count
from fleetfed.shared.wire.messages import Life, Presence

_GONE: Final = (Life.LOST, Life.DISCONNECTED)


@dataclass(frozen=True, slots=True, kw_only=True)
class _AnyPresence:
    format: Count = FIRST_FORMAT
    software: Annotated[str, Length(0, 100)] = ""
    session: Count
    life: str


def read_presence(payload: bytes) -> Presence:
    """Decode a presence. A member of another format is `Life.NOT_READY` unless it is gone, so no round waits for it.

    Raises:
        RemoteProtocolError: as `codec.decode`.
    """
    stated = codec.decode(_AnyPresence, payload, limit=limits.MAX_SMALL_MESSAGE)
    if stated.format == FORMAT:
        return codec.decode(Presence, payload, limit=limits.MAX_SMALL_MESSAGE)
    life = Life(stated.life) if stated.life in _GONE else Life.NOT_READY
    return Presence(
        life=life, session=stated.session, software=stated.software, format=stated.format, problem=OTHER_FORMAT
    )


def format_mismatch(who: str, presence: Presence | None) -> str:
    """Return what to tell an operator about a member of another format; empty for any other, and for None."""
    if presence is None or presence.format == FORMAT:
        return ""
    return f"{other_format(f'{who} ({presence.software!a})', presence.format)}: install the same version on both"
