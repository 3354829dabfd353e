"""Parse the two properties of an MQTT 5 request in bounded time. `paho_fixes` explains why paho's parser is unsafe."""

from __future__ import annotations

from typing import Final

RESPONSE_TOPIC_ID: Final = 0x08
CORRELATION_DATA_ID: Final = 0x09
# The properties of PUBLISH by identifier (MQTT 5 §3.3.2.3): integers, and length-prefixed strings.
_INTEGER_PROPERTY_BYTES: Final = {0x01: 1, 0x02: 4, 0x23: 2}
_STRINGS_PER_PROPERTY: Final = {0x03: 1, RESPONSE_TOPIC_ID: 1, CORRELATION_DATA_ID: 1, 0x26: 2}
_MAX_PROPERTIES: Final = 64


def request_properties(data: bytes) -> dict[int, bytes]:
    r"""Return the response topic and the correlation data, if they are among a PUBLISH's first 64 properties.

    Reading ends at a property that is truncated or unknown.

    >>> request_properties(b"\x01\x01" b"\x26\0\1k\0\1v" b"\x09\0\2id" b"\x08\0\7cut")
    {9: b'id'}
    """
    properties = {}
    offset = 0
    for _ in range(_MAX_PROPERTIES):
        property_id = data[offset] if offset < len(data) else 0
        if property_id not in _INTEGER_PROPERTY_BYTES and property_id not in _STRINGS_PER_PROPERTY:
            break
        start = offset = offset + 1 + _INTEGER_PROPERTY_BYTES.get(property_id, 0)
        for _ in range(_STRINGS_PER_PROPERTY.get(property_id, 0)):
            offset += 2 + int.from_bytes(data[offset : offset + 2])
        if property_id in (RESPONSE_TOPIC_ID, CORRELATION_DATA_ID) and offset <= len(data):
            properties[property_id] = bytes(data[start + 2 : offset])
    return properties
