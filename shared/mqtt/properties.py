"""Read the two properties of an MQTT 5 request, in bounded time. `paho_fixes` explains why paho must not."""

from __future__ import annotations

from typing import Final

RESPONSE_TOPIC: Final = 0x08
CORRELATION_DATA: Final = 0x09
# The properties of PUBLISH (MQTT 5 §3.3.2.3): the bytes of a number, or the count of values that follow their length.
_NUMBERS: Final = {0x01: 1, 0x02: 4, 0x23: 2}
_STRINGS: Final = {0x03: 1, RESPONSE_TOPIC: 1, CORRELATION_DATA: 1, 0x26: 2}
_MAX_PROPERTIES: Final = 64


def request_properties(data: bytes) -> dict[int, bytes]:
    r"""Return `RESPONSE_TOPIC` and `CORRELATION_DATA`, if they are among the first 64 properties of a PUBLISH packet.

    Reading ends at a property that is truncated or unknown.

    >>> request_properties(b"\x01\x01" b"\x26\0\1k\0\1v" b"\x09\0\2id" b"\x08\0\7cut")
    {9: b'id'}
    """
    found = {}
    at = 0
    for _ in range(_MAX_PROPERTIES):
        name = data[at] if at < len(data) else 0
        if name not in _NUMBERS and name not in _STRINGS:
            break
        start = at = at + 1 + _NUMBERS.get(name, 0)
        for _ in range(_STRINGS.get(name, 0)):
            at += 2 + int.from_bytes(data[at : at + 2])
        if name in (RESPONSE_TOPIC, CORRELATION_DATA) and at <= len(data):
            found[name] = bytes(data[start + 2 : at])
    return found
