"""The layout of a certificate, and what is rejected even though the authority signed it."""

from __future__ import annotations

import struct
from dataclasses import replace
from typing import Any

import pytest
from fleetfed_testing.trust_repository import key

from fleetfed.shared.errors import LocalProtocolError, RemoteProtocolError
from fleetfed.shared.trust.certificates import (
    Certificate,
    Role,
    claimed_end,
    claimed_site,
    claimed_start,
    issue,
    issuer,
    verify,
)
from fleetfed.shared.wire.envelope import MAX_CERTIFICATE_BYTES

AUTHORITY = key("authority")
CERTIFICATE = Certificate(
    serial=7, role=Role.DEVICE, fleet="f", id="d", site="s", owner="o", not_before=0, not_after=1, public_key=b"k" * 32
)
FIXED = b"FFID\1\4" + struct.pack("<QQQ", 7, 0, 1) + b"k" * 32 + AUTHORITY.id
BODY = FIXED + b"\1f\1d\1s\1o"


def signed(body: bytes) -> bytes:
    return body + AUTHORITY.sign(b"fleetfed/1 certificate\0" + body)


def with_size(size: int) -> bytes:
    """A body whose owner fills the certificate up to this size."""
    names = (b"\x30" + b"n" * 48) * 3
    left = size - len(signed(FIXED + names)) - 1
    return FIXED + names + bytes([left]) + b"o" * left


def test_a_certificate_has_the_documented_layout() -> None:
    assert issue(CERTIFICATE, AUTHORITY) == signed(BODY)
    assert verify(signed(BODY), AUTHORITY.public) == CERTIFICATE
    assert verify(signed(with_size(MAX_CERTIFICATE_BYTES)), AUTHORITY.public).id == "n" * 48


@pytest.mark.parametrize(
    "change", [{"fleet": "F"}, {"id": "a/b"}, {"site": "#"}, {"owner": "+"}, {"not_before": -1}, {"not_before": 1}]
)
def test_no_certificate_is_issued_with_a_bad_name_or_validity(change: dict[str, Any]) -> None:
    with pytest.raises(LocalProtocolError):
        issue(replace(CERTIFICATE, **change), AUTHORITY)


@pytest.mark.parametrize(
    ("encoded", "problem"),
    [
        (signed(FIXED + bytes(3)), "145 bytes"),
        (signed(with_size(MAX_CERTIFICATE_BYTES + 1)), "513 bytes"),
        (signed(b"X" + BODY[1:]), "magic"),
        (signed(b"FFID\2" + BODY[5:]), "magic"),
        (signed(BODY.replace(AUTHORITY.id, bytes(16))), "issued by a different authority"),
        (BODY.replace(b"\1d", b"\1e") + signed(BODY)[-64:], "the authority's signature"),
        (signed(BODY[:-2]), "is truncated"),
        (signed(BODY + b"\0"), "trailing bytes"),
        (signed(FIXED + bytes(4)), "id ''"),
        (signed(FIXED + b"\1f\1d\1#\0"), "id '#'"),
        (signed(BODY[:-1] + b"\xff"), "'ascii'"),
        (signed(b"FFID\1\x63" + BODY[6:]), "99 is not a valid Role"),
    ],
    ids=lambda each: each if isinstance(each, str) else "",
)
def test_a_malformed_certificate_is_rejected(encoded: bytes, problem: str) -> None:
    with pytest.raises(RemoteProtocolError, match=f"bad_certificate: .*{problem}"):
        verify(encoded, AUTHORITY.public)


def test_the_issuer_is_read_without_verification() -> None:
    assert issuer(FIXED) == AUTHORITY.id
    with pytest.raises(RemoteProtocolError, match="bad_certificate"):
        issuer(FIXED[:-1])


@pytest.mark.parametrize(
    ("texts", "site"), [(b"\1f\2dd\2ss\1o", "ss"), (b"\1f\1d\1\xff", "\ufffd"), (b"\1f\1d", None), (b"", None)]
)
def test_the_site_is_read_without_verification(texts: bytes, site: str | None) -> None:
    assert claimed_site(FIXED + texts + bytes(64)) == site


def test_claimed_expiry_is_read_without_verification() -> None:
    assert claimed_end(issue(replace(CERTIFICATE, not_after=99), key("forger"))) == 99
    assert claimed_end(FIXED) == 1
    assert claimed_end(FIXED[:-1]) is None


def test_claimed_start_is_read_without_verification() -> None:
    forged = issue(replace(CERTIFICATE, not_before=5, not_after=99), key("forger"))
    assert claimed_start(forged) == claimed_start(forged[: len(FIXED)]) == 5
    assert claimed_start(forged[: len(FIXED) - 1]) == 0
