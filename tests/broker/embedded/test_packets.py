from __future__ import annotations

import contextlib

import pytest
from hypothesis import given
from hypothesis import strategies as st

from fleetfed.broker.embedded.packets import Fields, PacketError, encode, parse_connect


@pytest.mark.parametrize(("size", "digits"), [(0, "00"), (127, "7f"), (128, "8001"), (16_384, "808001")])
def test_packet_lengths_match_the_examples_of_the_specification(size: int, digits: str) -> None:
    assert encode(3, bytes(size)) == bytes.fromhex("30" + digits) + bytes(size)
    assert Fields(bytes.fromhex(digits)).varint() == size


@given(st.integers(3, 6), st.integers(0, 255), st.binary(max_size=20), st.binary())
def test_a_random_connect_packet_is_parsed_or_rejected(
    version: int, flags: int, properties: bytes, rest: bytes
) -> None:
    with contextlib.suppress(PacketError):
        parse_connect(b"\0\4MQTT" + bytes([version, flags, 0, 60, len(properties)]) + properties + rest)
