"""Read dates and names of X.509 certificates and revocation lists (RFC 5280).

The standard library has no public parser, and `cryptography` takes 18 MB on a device. This one reads the few fields
that explain a failed connection or warn of an expiry; nothing is trusted because of it. Certificates are issued by
`fleetfed.cloud_coordinator.authority.keys.tls_authority`.
"""

from __future__ import annotations

import base64
import binascii
import re
from collections.abc import Iterator
from dataclasses import dataclass
from datetime import UTC, datetime
from pathlib import Path
from typing import Final

from fleetfed.shared.clock import Milliseconds

_PEM_BLOCK_PATTERN: Final = re.compile(rb"-----BEGIN (X509 CRL|CERTIFICATE)-----(.+?)-----END \1-----", re.DOTALL)
_SEQUENCE_TAG: Final = 0x30
_VERSION_TAG: Final = 0xA0
_INTEGER_TAG: Final = 0x02
_UTC_TIME_TAG: Final = 0x17
_GENERALIZED_TIME_TAG: Final = 0x18
_COMMON_NAME_OID: Final = bytes.fromhex("0603550403")


@dataclass(frozen=True, slots=True)
class ValidityPeriod:
    """A certificate or a revocation list; times in unix milliseconds.

    Attributes:
        name: common name of a certificate's subject, or of a list's issuer.
        begins, ends: the validity period. ``ends`` is 0 for a revocation list without a next update time.
    """

    name: str
    begins: Milliseconds
    ends: Milliseconds


def read(path: Path) -> list[ValidityPeriod]:
    """Read the certificates and revocation lists of a PEM file, in its order.

    Raises:
        OSError: the file cannot be read.
        ValueError: a PEM block is not what its header declares.
    """
    periods = []
    for kind, text in _PEM_BLOCK_PATTERN.findall(path.read_bytes()):
        try:
            der = base64.b64decode(text)
            periods.append(_parse_list(der) if kind == b"X509 CRL" else _parse_certificate(der))
        except (IndexError, binascii.Error) as error:
            raise ValueError(f"{path} contains a corrupt {kind.decode()}") from error
    return periods


def earliest_end(path: Path) -> Milliseconds:
    """Return when the first certificate or revocation list of a PEM file expires, in unix milliseconds.

    Raises:
        OSError: the file cannot be read.
        ValueError: the file is corrupt, or nothing in it has an expiry date.
    """
    ends = [period.ends for period in read(path) if period.ends]
    if not ends:
        raise ValueError(f"{path} contains no certificate or revocation list with an expiry date")
    return min(ends)


def _parse_certificate(der: bytes) -> ValidityPeriod:
    fields = _body(der)
    if fields[0][0] == _VERSION_TAG:
        del fields[0]
    _serial, _algorithm, _issuer, validity, subject = fields[:5]
    begins, ends = _times(list(_elements(validity[1])))
    return ValidityPeriod(_common_name(subject[1]), begins, ends)


def _parse_list(der: bytes) -> ValidityPeriod:
    fields = _body(der)
    if fields[0][0] == _INTEGER_TAG:
        del fields[0]
    _algorithm, issuer, *later_fields = fields
    times = _times(later_fields[:2])
    return ValidityPeriod(_common_name(issuer[1]), times[0], times[1] if len(times) > 1 else 0)


def _body(der: bytes) -> list[tuple[int, bytes]]:
    """Return the fields of the signed part."""
    ((tag, outer), *_) = _elements(der)
    ((inner_tag, inner), *_) = _elements(outer)
    if (tag, inner_tag) != (_SEQUENCE_TAG, _SEQUENCE_TAG):
        raise ValueError("expected an ASN.1 sequence")
    return list(_elements(inner))


def _elements(data: bytes) -> Iterator[tuple[int, bytes]]:
    """Return tag and content of each element of DER, in order."""
    offset = 0
    while offset < len(data):
        tag = data[offset]
        length = data[offset + 1]
        offset += 2
        if length & 0x80:
            size = length & 0x7F
            length = int.from_bytes(data[offset : offset + size], "big")
            offset += size
        if offset + length > len(data):
            raise ValueError("the ASN.1 data is truncated")
        yield tag, data[offset : offset + length]
        offset += length


def _times(elements: list[tuple[int, bytes]]) -> list[int]:
    times_ms = []
    for tag, content in elements:
        if tag not in (_UTC_TIME_TAG, _GENERALIZED_TIME_TAG):
            break
        text = content.decode("ascii")
        if tag == _UTC_TIME_TAG:
            # RFC 5280 section 4.1.2.5.1: a two-digit year of 50 or more means 19xx.
            text = ("19" if text[:2] >= "50" else "20") + text
        time = datetime.strptime(text, "%Y%m%d%H%M%SZ").replace(tzinfo=UTC)
        times_ms.append(int(time.timestamp()) * 1000)
    return times_ms


def _common_name(name: bytes) -> str:
    for _, names in _elements(name):
        for _, pair in _elements(names):
            if pair.startswith(_COMMON_NAME_OID):
                _, (_, value) = _elements(pair)
                return value.decode(errors="replace")
    return ""
