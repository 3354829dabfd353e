"""Commands for the hub's enrollment service, and its replies. They travel over HTTPS, see `shared.node.hub_client`.

Times are unix milliseconds.
"""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import Annotated, Final, Literal

from fleetfed.shared.clock import DAY
from fleetfed.shared.schema import Length, Range
from fleetfed.shared.wire.enrollment import SPENT_ALL
from fleetfed.shared.wire.envelope import MAX_CERTIFICATE
from fleetfed.shared.wire.limits import MAX_REVOKED, MIB
from fleetfed.shared.wire.trust import MAX_BUNDLE, MAX_ROOT

MAX_COMMAND: Final = 32 * MIB
"""Largest command or reply in bytes."""
MAX_LIFETIME: Final = 3650 * DAY
MAX_USES: Final = 100_000
_Names = Annotated[tuple[str, ...], Length(0, MAX_REVOKED)]


@dataclass(frozen=True, slots=True, kw_only=True)
class InviteDevices:
    """Create a token. The fields are as for `Enroller.create_token`.

    Attributes:
        site: Empty for the fleet's only site.
        owner: Empty for the name of the site.
        root, bundle: The operator's trust metadata, which the invitation pins.
    """

    op: Literal["invite"] = "invite"
    site: str = ""
    owner: str = ""
    device: str = ""
    uses: Annotated[int, Range(1, MAX_USES)] = 1
    lifetime: Annotated[int, Range(1, MAX_LIFETIME)]
    spent: Annotated[int, Range(0, SPENT_ALL)] | None = None
    root: Annotated[bytes, Length(1, MAX_ROOT)]
    bundle: Annotated[bytes, Length(1, MAX_BUNDLE)]


@dataclass(frozen=True, slots=True, kw_only=True)
class ListEnrollments:
    """List the invitations and the enrolled devices."""

    op: Literal["list"] = "list"


@dataclass(frozen=True, slots=True, kw_only=True)
class RevokeEnrollments:
    """Revoke devices by ID, and invitations by label."""

    op: Literal["revoke"] = "revoke"
    names: _Names = ()


@dataclass(frozen=True, slots=True, kw_only=True)
class MoveDevices:
    """Assign devices to another site."""

    op: Literal["move"] = "move"
    names: _Names
    site: str


@dataclass(frozen=True, slots=True, kw_only=True)
class ImportAuthority:
    """Replace the authority's public files. Only the authority's key may sign this."""

    op: Literal["import"] = "import"
    files: dict[str, bytes]


@dataclass(frozen=True, slots=True, kw_only=True)
class FetchBrokerFiles:
    """Get the access list, CAs and TLS revocation lists of the broker whose key signs this."""

    op: Literal["files"] = "files"


HubOperation = InviteDevices | ListEnrollments | RevokeEnrollments | MoveDevices | ImportAuthority | FetchBrokerFiles


@dataclass(frozen=True, slots=True, kw_only=True)
class HubCommand:
    """An operation, with the certificate of the operator who signs it."""

    operation: HubOperation
    certificate: Annotated[bytes, Length(0, MAX_CERTIFICATE)] = b""


@dataclass(frozen=True, slots=True, kw_only=True)
class InvitationRow:
    """An invitation that ``used`` of ``uses`` devices have used; ``state`` is open, used, revoked or expired."""

    label: str
    site: str
    owner: str
    state: str
    used: int
    uses: int
    expires: int


@dataclass(frozen=True, slots=True, kw_only=True)
class EnrolledRow:
    """An enrolled device and its latest certificate; ``spent`` counts participations from before its enrollment."""

    id: str
    site: str
    owner: str
    serial: int
    not_after: int
    spent: int
    revoked: int


@dataclass(frozen=True, slots=True, kw_only=True)
class HubReply:
    """The result of a command.

    Attributes:
        token: The secret text of a new token.
        invitations, devices: Those that the command created or listed.
        revocations: The service's signed revocation list, for the coordinator.
        files: A broker's files, by name.
    """

    token: str = ""
    invitations: tuple[InvitationRow, ...] = ()
    devices: tuple[EnrolledRow, ...] = ()
    revocations: bytes = b""
    files: dict[str, bytes] = field(default_factory=dict)
