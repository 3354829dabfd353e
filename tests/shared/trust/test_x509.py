"""Our reader of certificates beside `cryptography`, which reads the whole of them."""

from __future__ import annotations

import base64
import ssl
import time
from collections.abc import Callable
from datetime import UTC, datetime
from pathlib import Path

import pytest
from cryptography import x509 as reference
from fleetfed_testing.brokers import FleetPki

from fleetfed.cloud_coordinator.authority.keys.pki import BrokerPort, Pki
from fleetfed.shared.clock import DAY_MS
from fleetfed.shared.trust import x509


def millis(at: datetime) -> int:
    return int(at.timestamp()) * 1000


def test_parsed_certificate_dates_match_the_cryptography_library(tmp_path: Path) -> None:
    files = FleetPki(tmp_path).client("d-07")
    for path in (files.cert, files.ca):
        whole = reference.load_pem_x509_certificates(path.read_bytes())
        names = [each.subject.get_attributes_for_oid(reference.NameOID.COMMON_NAME)[0].value for each in whole]
        dates = [(millis(each.not_valid_before_utc), millis(each.not_valid_after_utc)) for each in whole]
        assert [(each.name, (each.begins, each.ends)) for each in x509.read(path)] == list(
            zip(names, dates, strict=True)
        )


def test_crl_validity_period_is_parsed(tmp_path: Path) -> None:
    now = millis(datetime(2026, 1, 2, tzinfo=UTC))
    pki = Pki.create(tmp_path / "ca", "demo", now=now)
    for port in BrokerPort:
        for each in x509.read(pki.crl(port)):
            assert (each.begins, each.ends) == (now - 20 * 365 * DAY_MS, now + 36_500 * DAY_MS)
        assert x509.earliest_end(pki.crl(port)) == now + 36_500 * DAY_MS


@pytest.mark.parametrize("spoil", [lambda der: der[:50], lambda der: b"\x30\x82", lambda der: bytes(200)])
def test_corrupt_certificate_raises_value_error(tmp_path: Path, spoil: Callable[[bytes], bytes]) -> None:
    der = spoil(ssl.PEM_cert_to_DER_cert(FleetPki(tmp_path).client("d-07").cert.read_text()))
    path = tmp_path / "bad.pem"
    path.write_text(ssl.DER_cert_to_PEM_cert(der))
    with pytest.raises(ValueError, match=r"corrupt|sequence|truncated|values"):
        x509.read(path)


def element(tag: int, *parts: bytes) -> bytes:
    content = b"".join(parts)
    return (
        bytes([tag]) + (bytes([len(content)]) if len(content) < 128 else b"\x82" + len(content).to_bytes(2)) + content
    )


def named(common: bytes | None) -> bytes:
    pairs = [(b"\x55\x04\x0a", b"o" * 200), *([] if common is None else [(b"\x55\x04\x03", common)])]
    return element(0x30, *(element(0x31, element(0x30, element(6, oid), element(12, text))) for oid, text in pairs))


def pem(kind: str, *fields: bytes, outer: int = 0x30, inner: int = 0x30, cut: int | None = None) -> str:
    der = element(outer, element(inner, *fields))[:cut]
    return f"-----BEGIN {kind}-----\n{base64.b64encode(der).decode()}\n-----END {kind}-----\n"


ALGORITHM, INTEGER = element(0x30), element(2, b"\x01")
TIMES = {
    1950: element(0x17, b"500101000000Z"),
    2049: element(0x17, b"490101000000Z"),
    2050: element(0x18, b"20500101000000Z"),
}


def year(number: int) -> int:
    return millis(datetime(number, 1, 1, tzinfo=UTC))


def test_parser_handles_optional_fields_both_time_formats_and_invalid_names(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    path, validity = tmp_path / "all.pem", element(0x30, TIMES[1950], TIMES[2050])
    path.write_text(
        pem("CERTIFICATE", INTEGER, ALGORITHM, named(b"ca"), validity, named(b"d\xff"))
        + pem("X509 CRL", ALGORITHM, named(None), TIMES[1950], element(0x30), TIMES[2050])
        + pem("X509 CRL", INTEGER, ALGORITHM, named(b"ca"), TIMES[1950], TIMES[2049], TIMES[2050])
    )
    try:
        with monkeypatch.context() as abroad:
            abroad.setenv("TZ", "XYZ-9")
            time.tzset()
            found = x509.read(path)
    finally:
        time.tzset()
    assert [(each.name, each.begins, each.ends) for each in found] == [
        ("d\ufffd", year(1950), year(2050)),
        ("", year(1950), 0),
        ("ca", year(1950), year(2049)),
    ]
    assert x509.earliest_end(path) == year(2049)


@pytest.mark.parametrize(
    ("changes", "words"),
    [
        ({}, "expiry date"),
        ({"outer": 0x31}, "sequence"),
        ({"inner": 0x31}, "sequence"),
        ({"cut": -1}, "truncated"),
        ({"cut": 1}, "corrupt"),
    ],
)
def test_malformed_crl_raises_a_specific_error(tmp_path: Path, changes: dict[str, int], words: str) -> None:
    path = tmp_path / "list.pem"
    path.write_text(pem("X509 CRL", ALGORITHM, named(b"ca"), TIMES[2049], **changes))
    with pytest.raises(ValueError, match=words):
        x509.earliest_end(path)
