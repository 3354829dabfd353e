"""Invitations, which `fleetfed invite` writes and `fleetfed join` reads.

An invitation is one word: ``ff1.`` and the URL-safe Base64 of a msgpack map followed by its CRC-32. It is a secret,
and it is not signed: whoever receives it trusts the person who sent it.
"""

from __future__ import annotations

import base64
import hashlib
import re
import zlib
from dataclasses import dataclass, field
from typing import Final

from fleetfed.shared.errors import ConfigError, RemoteProtocolError
from fleetfed.shared.wire import codec
from fleetfed.shared.wire.fields import Bytes16, Id, Millis

PREFIX: Final = "ff1."
_FILE_NAME: Final = re.compile(r"\w[^/\0]*(/\w[^/\0]*)*")


def pin(*parts: bytes) -> bytes:
    """Return the 16 bytes by which an invitation names a CA certificate, or an authority's key and a root."""
    return hashlib.blake2b(b"".join(parts), digest_size=16, person=b"ff-invitation").digest()


@dataclass(frozen=True, slots=True, kw_only=True)
class ServiceFiles:
    """The directory of one server or operator, which the authority has issued.

    Attributes:
        service: The kind of service, such as ``gateway``.
        id, site, serial: As in the authority's registry.
        files: The identity and other files, by relative path.
        settings: The initial configuration, as TOML.
    """

    service: str
    id: Id
    site: Id
    serial: int
    files: dict[str, bytes] = field(repr=False)
    settings: str


@dataclass(frozen=True, slots=True, kw_only=True)
class Invitation:
    """An invitation with a token for devices, or with the files of other members.

    Attributes:
        fleet: The fleet's name.
        ca: The `pin` of the CA certificate that servers are verified with, in PEM.
        expires: Unix milliseconds.
        hub: The URL at which a device enrolls.
        token: The secret of the invitation's key, in URL-safe Base64. After a mark, it is encrypted for one TPM.
        root: The `pin` of the authority's key and the root of the trust metadata.
        services: What a machine other than a device runs, in the order of starting.
    """

    fleet: Id
    ca: Bytes16
    expires: Millis
    hub: str = field(default="", metadata=codec.SPARSE)
    token: str = field(default="", metadata=codec.SPARSE, repr=False)
    root: bytes = field(default=b"", metadata=codec.SPARSE)
    services: tuple[ServiceFiles, ...] = field(default=(), metadata=codec.SPARSE)

    def to_text(self) -> str:
        """Return the invitation as a word that needs no quotes in a shell."""
        body = codec.encode(self)
        return PREFIX + base64.urlsafe_b64encode(body + zlib.crc32(body).to_bytes(4)).decode().rstrip("=")


def parse_invitation(text: str) -> Invitation:
    """Read an invitation. It may follow the words of a command, and may be wrapped over several lines.

    Raises:
        ConfigError: The text is not an invitation, or is truncated or changed.
    """
    _, found, rest = text.partition(PREFIX)
    if not found:
        raise ConfigError(f"expected an invitation, which starts with {PREFIX!r}. Create one with `fleetfed invite`")
    try:
        data = base64.urlsafe_b64decode("".join(rest.split()) + "==")
    except ValueError:
        data = b""
    body, checksum = data[:-4], data[-4:]
    if zlib.crc32(body).to_bytes(4) != checksum:
        raise ConfigError("the invitation is truncated or corrupt: its checksum does not match. Copy all of it again")
    try:
        invitation = codec.decode(Invitation, body, limit=len(body))
    except RemoteProtocolError as error:
        raise ConfigError(f"cannot read the invitation ({error}). Install the operator's FleetFed version") from error
    for name in (name for each in invitation.services for name in each.files):
        if not _FILE_NAME.fullmatch(name):
            raise ConfigError(f"the invitation contains the unsafe file name {name!r}. Ask the operator for a new one")
    return invitation
