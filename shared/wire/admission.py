"""What the authority signs to admit devices. `fleetfed.shared.trust.admission` makes and checks the signatures."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Annotated, Final

from fleetfed.shared.schema import Length, Range
from fleetfed.shared.wire.envelope import SIGNATURE_SIZE
from fleetfed.shared.wire.fields import Bytes32, Count, Id
from fleetfed.shared.wire.limits import MAX_ID

ADMISSION_SIZE: Final = 32 + 2 * SIGNATURE_SIZE
MAX_INVITATION: Final = 2**31 - 1
"""Largest number of an invitation, so that the serial numbers of its devices fit into 63 bits."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Grant:
    """The authority's permission for an invitation to admit devices.

    Attributes:
        number: identifies the invitation in its label and in the serial numbers of its devices.
        key: the invitation's public key.
        site, owner: those of its devices.
        device: the id of its one device; empty if each id is derived from the device's key.
        signature: the authority's, which also covers the fleet's name.
    """

    number: Annotated[int, Range(1, MAX_INVITATION)]
    key: Bytes32
    site: Id
    owner: Id
    device: Annotated[str, Length(0, MAX_ID)] = ""
    signature: Annotated[bytes, Length(0, SIGNATURE_SIZE)] = b""


@dataclass(frozen=True, slots=True, kw_only=True)
class AdmittedDevice:
    """The fields of an enrolled device's certificate that the hub cannot choose. ``admission`` proves the others."""

    id: Id
    site: Id
    owner: Id
    serial: Count
    public_key: Bytes32
    admission: Annotated[bytes, Length(ADMISSION_SIZE, ADMISSION_SIZE)]
