"""Read presence messages of any format, so that members running another version can be reported as such.

Every format keeps the entries ``format``, ``software``, ``session`` and ``state`` of a presence unchanged.
"""

from __future__ import annotations

from dataclasses import dataclass, replace
from typing import Annotated, Final

from fleetfed.shared.errors import RejectReason, RemoteProtocolError
from fleetfed.shared.schema import Length
from fleetfed.shared.version import (
    FORMAT_VERSION,
    OTHER_FORMAT_PROBLEM,
    TOO_OLD_PROBLEM,
    format_mismatch_message,
    is_unsupported,
    unsupported_message,
)
from fleetfed.shared.wire import codec, limits
from fleetfed.shared.wire.fields import Count
from fleetfed.shared.wire.messages import MemberState, Presence

_OFFLINE_STATES: Final = (MemberState.LOST, MemberState.DISCONNECTED)


@dataclass(frozen=True, slots=True, kw_only=True)
class _AnyPresence:
    format: Count
    software: Annotated[str, Length(0, 100)] = ""
    session: Count
    state: str


def read_presence(payload: bytes) -> Presence:
    """Decode a presence. A member of another format is `MemberState.NOT_READY` unless it is offline.

    Raises:
        RemoteProtocolError: as `codec.decode`.
    """
    stated = codec.decode(_AnyPresence, payload, limit=limits.MAX_SMALL_MESSAGE_BYTES)
    if stated.format == FORMAT_VERSION:
        return codec.decode(Presence, payload, limit=limits.MAX_SMALL_MESSAGE_BYTES)
    state = MemberState(stated.state) if stated.state in _OFFLINE_STATES else MemberState.NOT_READY
    return Presence(
        state=state,
        session=stated.session,
        software=stated.software,
        format=stated.format,
        problem=OTHER_FORMAT_PROBLEM,
    )


def read_member_presence(payload: bytes) -> Presence:
    """Like `read_presence`, but an unsupported member is not ready either, so that no round waits for it."""
    presence = read_presence(payload)
    if presence.format != FORMAT_VERSION or presence.state in _OFFLINE_STATES or not is_unsupported(presence.software):
        return presence
    return replace(presence, state=MemberState.NOT_READY, problem=TOO_OLD_PROBLEM)


def check_supported(presence: Presence | None) -> None:
    """Reject a member's contribution to a round as `UNKNOWN_VERSION`, if its presence names unsupported software."""
    if presence is not None and is_unsupported(presence.software):
        raise RemoteProtocolError(RejectReason.UNKNOWN_VERSION, unsupported_message(presence.software))


def format_mismatch(member: str, presence: Presence | None) -> str:
    """Return what to tell an operator about a member of another format; empty for any other, and for None."""
    if presence is None or presence.format == FORMAT_VERSION:
        return ""
    return (
        f"{format_mismatch_message(f'{member} ({presence.software!a})', presence.format)}: "
        "install the same version on both"
    )
