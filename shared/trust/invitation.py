"""Invitations, which `fleetfed invite` writes and `fleetfed join` reads.

An invitation is one word: ``ff1.`` and the URL-safe Base64 of a msgpack map followed by its CRC-32. It is a secret.
The authority signs the invitations of servers and operators. A machine learns the authority's key from its first
invitation, so it must trust the sender of that invitation.
"""

from __future__ import annotations

import base64
import hashlib
import re
import zlib
from dataclasses import dataclass, field, replace
from typing import Final

from fleetfed.shared.errors import ConfigError, RemoteProtocolError
from fleetfed.shared.trust import invitation_content as content
from fleetfed.shared.trust.keys import SigningKey, is_valid_signature
from fleetfed.shared.wire import codec
from fleetfed.shared.wire.fields import Bytes16, Id, Millis

INVITATION_PREFIX: Final = "ff1."
_SIGNING_CONTEXT: Final = b"fleetfed/1 invitation\0"
_ZERO_SIGNATURE: Final = bytes(64)


def pin(*parts: bytes) -> bytes:
    """Return the 16 bytes by which an invitation names a file, such as a CA certificate."""
    return hashlib.blake2b(b"".join(parts), digest_size=16, person=b"ff-invitation").digest()


def trust_pin(authority_key: bytes, root: bytes, bundle: bytes, revocations: bytes) -> bytes:
    """Return the 16 bytes by which an invitation names an authority, its trust metadata and its revocation list."""
    # Each part is hashed separately, so that no bytes can move from one part to the next.
    return pin(pin(authority_key), pin(root), pin(bundle), pin(revocations))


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
        token: The secret of the invitation's key, in URL-safe Base64. After ``.tpm-``, it is encrypted for one TPM.
        root: The `trust_pin` of what a device trusts at first, so that the hub cannot give it anything older.
        services: What a machine other than a device runs, in the order of starting.
        signer: With ``services``, the authority's public key.
        signature: The authority's signature over the whole encoded invitation, with zeros in place of the signature.
    """

    fleet: Id
    ca: Bytes16
    expires: Millis
    hub: str = field(default="", metadata=codec.SPARSE)
    token: str = field(default="", metadata=codec.SPARSE, repr=False)
    root: bytes = field(default=b"", metadata=codec.SPARSE)
    services: tuple[ServiceFiles, ...] = field(default=(), metadata=codec.SPARSE)
    signer: bytes = field(default=b"", metadata=codec.SPARSE)
    signature: bytes = field(default=b"", metadata=codec.SPARSE)

    def signed(self, key: SigningKey) -> Invitation:
        """Return the invitation with the authority's signature."""
        blank = replace(self, signer=key.public, signature=_ZERO_SIGNATURE)
        return replace(blank, signature=key.sign(_SIGNING_CONTEXT + codec.encode(blank)))

    def to_text(self) -> str:
        """Return the invitation as a word that needs no quotes in a shell."""
        body = codec.encode(self)
        return INVITATION_PREFIX + base64.urlsafe_b64encode(body + zlib.crc32(body).to_bytes(4)).decode().rstrip("=")


def parse_invitation(text: str) -> Invitation:
    """Read an invitation. It may follow the words of a command, and may be wrapped over several lines.

    Raises:
        ConfigError: The text is not an invitation, is truncated or changed, or has forbidden content.
    """
    _, prefix, encoded = text.partition(INVITATION_PREFIX)
    if not prefix:
        raise ConfigError(
            f"expected an invitation, which starts with {INVITATION_PREFIX!r}. Create one with `fleetfed invite`"
        )
    try:
        data = base64.urlsafe_b64decode("".join(encoded.split()) + "==")
    except ValueError:
        data = b""
    body = data[:-4]
    checksum = data[-4:]
    if zlib.crc32(body).to_bytes(4) != checksum:
        raise ConfigError("the invitation is truncated or corrupt: its checksum does not match. Copy all of it again")
    try:
        invitation = codec.decode(Invitation, body, limit=len(body))
    except RemoteProtocolError as error:
        raise ConfigError(f"cannot read the invitation ({error}). Install the operator's FleetFed version") from error
    if invitation.services:
        _check_signature(invitation, body)
        _check_services(invitation)
    return invitation


def _check_signature(invitation: Invitation, body: bytes) -> None:
    # The received bytes are verified, so that the signature also covers fields that this version does not know.
    signed = _SIGNING_CONTEXT + body.replace(invitation.signature, _ZERO_SIGNATURE, 1)
    if len(invitation.signature) != len(_ZERO_SIGNATURE) or not is_valid_signature(
        invitation.signer, signed, invitation.signature
    ):
        raise content.invalid_invitation("has no valid signature, so it was changed after it was written")


def _check_services(invitation: Invitation) -> None:
    names = [service.service for service in invitation.services]
    if len(set(names)) < len(names) or ("operator" in names and len(names) > 1):
        raise content.invalid_invitation(f"has services that cannot share a machine: {', '.join(names)}")
    for service in invitation.services:
        content.check_files(service.service, service.files)
        content.check_settings(service.service, service.settings)
        for name in (invitation.fleet, service.id, service.site):
            if not re.fullmatch(content.NAME_PATTERN, name):
                raise content.invalid_invitation(f"contains the invalid name {name!r}")
        if pin(service.files["identity/tls/ca.pem"]) != invitation.ca:
            raise content.invalid_invitation(f"gives {service.id} another CA than the one that it names")
        content.check_identity(
            service.service, service.files, fleet=invitation.fleet, member=service.id, authority=invitation.signer
        )
