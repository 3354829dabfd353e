"""Prove that the fleet's owners admitted an enrolled device. The hub can check this proof, but cannot make one.

1. The authority signs a `Grant`: an invitation's public key, with its number, the site and the owner.
2. The device signs its own key with the invitation's private key, which the hub never sees.
3. The device's certificate carries ``invitation's key (32) ‖ signature 1 (64) ‖ signature 2 (64)``.

The proof also determines the device's ID and serial number. The hub therefore cannot certify one device twice, or
give a revoked device a new serial number. Tailscale's Tailnet Lock admits nodes in the same way.
"""

from __future__ import annotations

import hashlib
import re
import secrets
from dataclasses import replace
from functools import lru_cache
from typing import Final

from fleetfed.shared.trust.certificates import SERIALS_PER_INVITATION, Certificate
from fleetfed.shared.trust.keys import SigningKey, is_valid_signature
from fleetfed.shared.wire.admission import ADMISSION_BYTES, MAX_INVITATION_NUMBER, AdmittedDevice, Grant
from fleetfed.shared.wire.envelope import SIGNATURE_BYTES, key_id

DEVICE_ID_PREFIX: Final = "d-"
"""Prefix of the IDs of enrolled devices, so that no invitation can name a gateway's ID."""
_KEY_BYTES: Final = 32
_ENDORSEMENT_CONTEXT: Final = b"fleetfed/1 admitted key\0"
_LABEL_PATTERN: Final = re.compile(r"i-([0-9a-f]{8})[0-9a-f]{2}")


def invitation_key(secret: bytes) -> SigningKey:
    """Return the private key that is derived from an invitation's secret."""
    return SigningKey.from_seed(hashlib.blake2b(secret, digest_size=32, person=b"ff-admission").digest())


def new_number() -> int:
    """Return a number for an invitation. It is random, so that a restored key directory reuses no number."""
    return secrets.randbelow(MAX_INVITATION_NUMBER) + 1


def label_of(number: int) -> str:
    """Return an invitation's human-readable label: its number in hex, and two check digits."""
    digits = f"{number:08x}"
    return f"i-{digits}{hashlib.blake2b(digits.encode(), digest_size=1).hexdigest()}"


def number_of(label: str) -> int | None:
    """Return the number in an invitation's label; None for a mistyped label and for any other text."""
    match = _LABEL_PATTERN.fullmatch(label)
    if match is None:
        return None
    number = int(match[1], 16)
    if not 1 <= number <= MAX_INVITATION_NUMBER or label_of(number) != label:
        return None
    return number


def sign_grant(grant: Grant, fleet: str, authority: SigningKey) -> Grant:
    """Return ``grant`` with the authority's signature."""
    return replace(grant, signature=authority.sign(_signed_part(grant, fleet)))


# All devices of an invitation have the same grant, so one check serves a whole site.
@lru_cache(maxsize=1024)
def is_granted(grant: Grant, fleet: str, authority: bytes) -> bool:
    """Return whether the authority with this public key signed ``grant`` for the fleet."""
    return is_valid_signature(authority, _signed_part(grant, fleet), grant.signature)


def endorse(invitation: SigningKey, public_key: bytes) -> bytes:
    """Return the signature with which an invitation admits a device's key."""
    return invitation.sign(_ENDORSEMENT_CONTEXT + public_key)


def admit(grant: Grant, public_key: bytes, endorsement: bytes) -> AdmittedDevice:
    """Return the device that a grant and the result of `endorse` describe. No signature is checked."""
    name = grant.device or derived_id(public_key)
    digest = hashlib.blake2b(grant.key + name.encode(), digest_size=8, person=b"ff-serial").digest()
    # Avoid the remainder 0, which revokes the whole invitation in a revocation list.
    remainder = int.from_bytes(digest) % (SERIALS_PER_INVITATION - 1) + 1
    return AdmittedDevice(
        id=name,
        site=grant.site,
        owner=grant.owner,
        serial=grant.number * SERIALS_PER_INVITATION + remainder,
        public_key=public_key,
        admission=grant.key + grant.signature + endorsement,
    )


def is_admitted(device: AdmittedDevice, fleet: str, authority: bytes) -> bool:
    """Return whether every field of ``device`` follows from a grant of the authority with this public key."""
    if len(device.admission) != ADMISSION_BYTES:
        return False
    key = device.admission[:_KEY_BYTES]
    endorsement = device.admission[-SIGNATURE_BYTES:]
    grant = Grant(
        number=device.serial // SERIALS_PER_INVITATION,
        key=key,
        site=device.site,
        owner=device.owner,
        device=granted_id(device),
        signature=device.admission[_KEY_BYTES:-SIGNATURE_BYTES],
    )
    if admit(grant, device.public_key, endorsement) != device:
        return False
    if not is_granted(grant, fleet, authority):
        return False
    return is_valid_signature(key, _ENDORSEMENT_CONTEXT + device.public_key, endorsement)


def claimed_by(certificate: Certificate) -> AdmittedDevice:
    """Return the fields of a certificate that `is_admitted` checks."""
    return AdmittedDevice(
        id=certificate.id,
        site=certificate.site,
        owner=certificate.owner,
        serial=certificate.serial,
        public_key=certificate.public_key,
        admission=certificate.admission,
    )


def derived_id(public_key: bytes) -> str:
    """Return the ID of a device whose invitation names none."""
    return DEVICE_ID_PREFIX + key_id(public_key).hex()[:20]


def granted_id(device: AdmittedDevice) -> str:
    """Return the ``device`` field of the grant that admits a device."""
    return "" if device.id == derived_id(device.public_key) else device.id


def _signed_part(grant: Grant, fleet: str) -> bytes:
    names = (name.encode() for name in (fleet, grant.site, grant.owner, grant.device))
    texts = b"".join(len(name).to_bytes(1) + name for name in names)
    return b"fleetfed/1 grant\0" + grant.number.to_bytes(4) + grant.key + texts
