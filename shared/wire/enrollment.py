"""Enrollment messages: a device's request and the service's response.

They do not travel over MQTT, because a device that enrolls has no certificate yet. `fleetfed.shared.trust.enrollment`
signs and opens these bodies; `docs/how-to/enrollment.md` describes the whole procedure.
"""

from __future__ import annotations

from dataclasses import dataclass, field
from enum import StrEnum
from typing import Annotated, Final

from fleetfed.shared.schema import Length, Range
from fleetfed.shared.wire.codec import SPARSE
from fleetfed.shared.wire.envelope import MAX_CERTIFICATE_BYTES, SIGNATURE_BYTES
from fleetfed.shared.wire.fields import Bytes16, Bytes32, Millis
from fleetfed.shared.wire.limits import KIB, MAX_ID_CHARACTERS, MAX_PLAN_BYTES
from fleetfed.shared.wire.trust import MAX_BUNDLE_BYTES, MAX_ROOT_METADATA_BYTES

MAX_REQUEST_BYTES: Final = 4 * KIB
"""A larger request is rejected before it is parsed."""
MAX_ANSWER_BYTES: Final = 256 * KIB + MAX_PLAN_BYTES
TOKEN_BYTES: Final = 16
MAX_DEVICE_NAME_CHARACTERS: Final = 64
IMAGE_PREFIX: Final = "image:"
"""Marks a hardware name that all boards from one disk image may share."""

PARTICIPATIONS_MARKING_BUDGET_SPENT: Final = 1 << 32
"""This is more than any plan allows, so a ledger with this count admits no round that counts participations."""


class Purpose(StrEnum):
    """Purpose of a request."""

    ENROLL = "enroll"
    """Get a first certificate for a token."""
    RENEW = "renew"
    """Get a certificate with a later expiry for a certified key."""


@dataclass(frozen=True, slots=True, kw_only=True)
class EnrollRequest:
    """A device's request, signed by the key that is to be certified.

    Attributes:
        purpose: enroll or renew.
        fleet: name of the fleet; empty if the device does not know it yet.
        hardware: name of this piece of hardware, such as a serial number or a machine id.
        tls_request: PKCS#10 request (DER) for the key that logs in at the broker.
        invitation, endorsement: the invitation's public key, and its signature of the device's key; empty to renew.
        certificate: the certificate to renew; empty to enroll. It identifies the device to a new hub.
        nonce: random, so that no two requests are equal by accident.
        issued_at: unix milliseconds; 0 from a device without a clock.
        name: the name by which people know the device; empty to withhold it. A hub keeps the first one.
    """

    purpose: Purpose
    fleet: Annotated[str, Length(0, MAX_ID_CHARACTERS)] = ""
    hardware: Annotated[str, Length(1, 200)]
    tls_request: Annotated[bytes, Length(1, 2 * KIB)]
    invitation: Annotated[bytes, Length(0, 32)] = b""
    endorsement: Annotated[bytes, Length(0, SIGNATURE_BYTES)] = b""
    certificate: Annotated[bytes, Length(0, MAX_CERTIFICATE_BYTES)] = b""
    nonce: Bytes16
    issued_at: Millis = 0
    name: Annotated[str, Length(0, MAX_DEVICE_NAME_CHARACTERS)] = field(default="", metadata=SPARSE)


@dataclass(frozen=True, slots=True, kw_only=True)
class EnrollAnswer:
    """Everything that a device needs to join its fleet, signed by the enrollment service.

    Attributes:
        request: `digest` of the answered request.
        authority: the offline authority's public key, which the device pins.
        issuer: the service's own certificate, from that authority.
        certificate: the fleet certificate of the device's key.
        tls_certificate: certificate (PEM) for the login at the broker; its common name is the id.
        tls_authorities: authorities (PEM) that certify the broker and this service.
        spent: the number of rounds that the device's privacy ledger counts from the start; ignored in a renewal.
        root, bundle: the fleet's trust metadata, for the device to pin; empty in a renewal.
        revocations: the short revocation list that the device starts with; empty for none, and in a renewal.
        broker_host, broker_port: the broker of the device's site. An empty host is the hub, and port 0 is unknown.
    """

    request: Bytes32
    authority: Bytes32
    issuer: Annotated[bytes, Length(1, MAX_CERTIFICATE_BYTES)]
    certificate: Annotated[bytes, Length(1, MAX_CERTIFICATE_BYTES)]
    tls_certificate: Annotated[bytes, Length(1, 8 * KIB)]
    tls_authorities: Annotated[bytes, Length(1, 32 * KIB)]
    spent: Annotated[int, Range(0, PARTICIPATIONS_MARKING_BUDGET_SPENT)] = 0
    root: Annotated[bytes, Length(0, MAX_ROOT_METADATA_BYTES)]
    bundle: Annotated[bytes, Length(0, MAX_BUNDLE_BYTES)]
    revocations: Annotated[bytes, Length(0, MAX_PLAN_BYTES)] = b""
    broker_host: Annotated[str, Length(0, 253)] = ""
    broker_port: Annotated[int, Range(0, 65535)] = 0
