from __future__ import annotations

import dataclasses
import pickle
from dataclasses import dataclass, field
from enum import StrEnum
from typing import Annotated, Any

import msgpack
import pytest
from hypothesis import given
from hypothesis import strategies as st

from fleetfed.shared.errors import RejectReason, RemoteProtocolError, TooOldError
from fleetfed.shared.schema import Length, Range
from fleetfed.shared.wire.codec import MUST_UNDERSTAND, SPARSE, check_format, decode, encode, unpack
from fleetfed.shared.wire.messages import Decline, DeclineReason, Receipt


class Color(StrEnum):
    RED = "red"
    BLUE = "blue"


@dataclass(frozen=True)
class Inner:
    text: Annotated[str, Length(0, 20)]


@dataclass(frozen=True)
class Sample:
    count: Annotated[int, Range(0, 100)]
    ratio: Annotated[float, Range(-1.0, 1.0)]
    raw: Annotated[bytes, Length(0, 16)]
    color: Color
    inner: Inner
    many: Annotated[tuple[Inner, ...], Length(0, 3)] = ()
    maybe: Color | None = None
    named: dict[str, int] = field(default_factory=dict)
    flag: bool = False


samples = st.builds(
    Sample,
    count=st.integers(0, 100),
    ratio=st.floats(-1, 1),
    raw=st.binary(max_size=16),
    color=st.sampled_from(Color),
    inner=st.builds(Inner, text=st.text(max_size=20)),
    many=st.lists(st.builds(Inner, text=st.text(max_size=20)), max_size=3).map(tuple),
    maybe=st.none() | st.sampled_from(Color),
    named=st.dictionaries(st.text(max_size=5), st.integers(-5, 5), max_size=3),
    flag=st.booleans(),
)
GOOD = Sample(count=1, ratio=0.5, raw=b"x", color=Color.RED, inner=Inner("i"))


@pytest.mark.long
@given(samples)
def test_value_round_trips_and_re_encodes_to_identical_bytes(sample: Sample) -> None:
    data = encode(sample)
    decoded = decode(Sample, data, limit=10_000)
    assert decoded == sample
    assert encode(decoded) == data


@given(st.binary(max_size=200))
def test_arbitrary_bytes_raise_remote_protocol_error(data: bytes) -> None:
    with pytest.raises(RemoteProtocolError):
        decode(Sample, data, limit=10_000)


@pytest.mark.long
@given(samples, st.data())
def test_a_truncated_message_is_rejected(sample: Sample, data: st.DataObject) -> None:
    encoded = encode(sample)
    cut = data.draw(st.integers(0, len(encoded) - 1))
    with pytest.raises(RemoteProtocolError):
        decode(Sample, encoded[:cut], limit=10_000)


def change(**fields: Any) -> bytes:
    plain = msgpack.unpackb(encode(GOOD))
    plain.update(fields)
    packed = msgpack.packb(plain)
    assert isinstance(packed, bytes)
    return packed


@pytest.mark.parametrize(
    ("fields", "reason"),
    [
        ({"count": 101}, RejectReason.OUT_OF_RANGE),
        ({"count": -1}, RejectReason.OUT_OF_RANGE),
        ({"count": True}, RejectReason.MALFORMED),
        ({"count": 1.0}, RejectReason.MALFORMED),
        ({"count": "1"}, RejectReason.MALFORMED),
        ({"ratio": float("nan")}, RejectReason.OUT_OF_RANGE),
        ({"ratio": float("inf")}, RejectReason.OUT_OF_RANGE),
        ({"raw": "text"}, RejectReason.MALFORMED),
        ({"raw": b"x" * 17}, RejectReason.OUT_OF_RANGE),
        ({"color": "green"}, RejectReason.UNKNOWN_VERSION),
        ({"inner": None}, RejectReason.MALFORMED),
        ({"inner": {}}, RejectReason.MALFORMED),
        ({"many": [{"text": "a"}] * 4}, RejectReason.OUT_OF_RANGE),
        ({"many": {"text": "a"}}, RejectReason.MALFORMED),
        ({"named": {"a": "b"}}, RejectReason.MALFORMED),
    ],
)
def test_a_field_of_the_wrong_type_or_size_is_rejected(fields: dict[str, Any], reason: RejectReason) -> None:
    with pytest.raises(RemoteProtocolError) as caught:
        decode(Sample, change(**fields), limit=10_000)
    assert caught.value.reason is reason


def test_decoding_tolerates_unknown_fields_and_missing_optional_fields() -> None:
    plain = msgpack.unpackb(encode(GOOD))
    plain["hint"] = {"from": "the future"}
    del plain["flag"]
    assert decode(Sample, msgpack.packb(plain), limit=10_000) == GOOD


def test_a_missing_field_is_rejected() -> None:
    plain = msgpack.unpackb(encode(GOOD))
    del plain["count"]
    with pytest.raises(RemoteProtocolError, match="count: this value is missing"):
        decode(Sample, msgpack.packb(plain), limit=10_000)


def test_non_map_body_is_rejected_with_the_message_type_name() -> None:
    with pytest.raises(RemoteProtocolError, match="Sample: expected a table"):
        decode(Sample, msgpack.packb([1]), limit=10_000)


def test_oversized_message_is_rejected_before_parsing() -> None:
    with pytest.raises(RemoteProtocolError) as caught:
        unpack(b"\x00" * 11, limit=10)
    assert caught.value.reason is RejectReason.TOO_LARGE


def test_array_with_huge_declared_length_is_rejected() -> None:
    claims_four_billion_items = b"\xdd\xff\xff\xff\xff"
    with pytest.raises(RemoteProtocolError):
        unpack(claims_four_billion_items, limit=100)


def test_deep_nesting_is_rejected() -> None:
    with pytest.raises(RemoteProtocolError):
        unpack(b"\x91" * 5000 + b"\x00", limit=10_000)


def test_every_wire_message_has_a_working_schema() -> None:
    from fleetfed.shared.wire import messages

    classes = [cls for cls in vars(messages).values() if dataclasses.is_dataclass(cls) and isinstance(cls, type)]
    assert len(classes) > 15
    for cls in classes:
        with pytest.raises(RemoteProtocolError):
            decode(cls, encode(Inner("none of its fields")), limit=1000) if any(
                f.default is dataclasses.MISSING and f.default_factory is dataclasses.MISSING
                for f in dataclasses.fields(cls)
            ) else decode(cls, b"\x91\x00", limit=1000)


@dataclass(frozen=True)
class NewerInner(Inner):
    hints: dict[str, int] = field(default_factory=dict, metadata=SPARSE)
    limit: int = field(default=0, metadata=MUST_UNDERSTAND)


@dataclass(frozen=True)
class Outer:
    inner: Inner
    color: int | Color = 0


def test_unused_additions_cost_no_bytes_and_optional_ones_are_ignored() -> None:
    assert encode(NewerInner("a")) == encode(Inner("a"))
    assert decode(Inner, encode(NewerInner("a", hints={"b": 1})), limit=99) == Inner("a")
    assert decode(NewerInner, encode(NewerInner("a", limit=1)), limit=99).limit == 1


@pytest.mark.parametrize(
    ("newer", "unknown"),
    [(Outer(NewerInner("a", limit=1)), "Outer.inner.limit"), ({"inner": Inner(""), "color": "green"}, "Outer.color")],
)
def test_unknown_must_understand_field_or_enum_value_is_named(newer: Any, unknown: str) -> None:
    with pytest.raises(TooOldError) as caught:
        decode(Outer, encode(newer), limit=99)
    assert pickle.loads(pickle.dumps(caught.value)).unknown == unknown


@pytest.mark.parametrize("listed", [1, "text", [[]], [None]])
def test_invalid_must_understand_list_is_malformed(listed: Any) -> None:
    with pytest.raises(RemoteProtocolError, match="malformed"):
        decode(Inner, encode({"text": "", "must_understand": listed}), limit=99)


def test_unknown_reason_still_declines_or_rejects() -> None:
    body = encode({"plan": bytes(32), "message_id": bytes(16), "header": bytes(32), "reason": "new"})
    assert decode(Decline, body, limit=200).reason is DeclineReason.UNKNOWN
    assert decode(Receipt, body, limit=200).reason is RejectReason.UNKNOWN_VERSION


def test_format_check_leaves_must_understand_fields_to_the_decoder() -> None:
    check_format(
        encode({"format": 7, "limit": 1, "must_understand": ["limit"]}), description="it", expected=7, limit=99
    )
