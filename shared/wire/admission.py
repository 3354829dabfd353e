"""What the authority signs to admit devices. `fleetfed.shared.trust.admission` makes and checks the signatures."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Annotated, Final

from fleetfed.shared.schema import Length, Range
from fleetfed.shared.wire.envelope import SIGNATURE_BYTES
from fleetfed.shared.wire.fields import Bytes32, Count, Id
from fleetfed.shared.wire.limits import MAX_ID_CHARACTERS

ADMISSION_BYTES: Final = 32 + 2 * SIGNATURE_BYTES
MAX_INVITATION_NUMBER: Final = 2**31 - 1
"""With this limit, the serial numbers of an invitation's devices fit into 63 bits."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Grant:
    """The authority's permission for an invitation to admit devices.

    Attributes:
        number: identifies the invitation in its label and in the serial numbers of its devices.
        key: the invitation's public key.
        site, owner: the site and the owner of its devices.
        device: the id of its one device; empty if each id is derived from the device's key.
        signature: the authority's signature, which also covers the fleet's name.
    """

    number: Annotated[int, Range(1, MAX_INVITATION_NUMBER)]
    key: Bytes32
    site: Id
    owner: Id
    device: Annotated[str, Length(0, MAX_ID_CHARACTERS)] = ""
    signature: Annotated[bytes, Length(0, SIGNATURE_BYTES)] = b""


@dataclass(frozen=True, slots=True, kw_only=True)
class AdmittedDevice:
    """The certificate fields of an enrolled device that the hub cannot choose, and ``admission`` as their proof."""

    id: Id
    site: Id
    owner: Id
    serial: Count
    public_key: Bytes32
    admission: Annotated[bytes, Length(ADMISSION_BYTES, ADMISSION_BYTES)]
