"""Covers the vectors in `wire.json` four ways: shipped encoder, shipped decoder, a second decoder, and the length."""

from __future__ import annotations

import dataclasses
import importlib.util
import json
import sys
from enum import Enum
from pathlib import Path
from types import ModuleType
from typing import Any

import pytest

from fleetfed.shared.wire import codec
from fleetfed.shared.wire.codec import MUST_UNDERSTAND, SPARSE
from fleetfed.shared.wire.envelope import MessageKind, open_body, parse_header
from fleetfed.shared.wire.update import UpdateExtension

HERE = Path(__file__).parent


def _load(name: str) -> ModuleType:
    spec = importlib.util.spec_from_file_location(f"vectors_{name}", HERE / f"{name}.py")
    assert spec is not None
    assert spec.loader is not None
    module = importlib.util.module_from_spec(spec)
    sys.modules[spec.name] = module
    spec.loader.exec_module(module)
    return module


second_decoder, make_wire = _load("second_decoder"), _load("make_wire")
STORED: dict[str, Any] = json.loads((HERE / "wire.json").read_text())
AUTHORITY = bytes.fromhex(STORED["authority"])
NAMES = list(make_wire.EXAMPLES)


def stored(name: str) -> bytes:
    return bytes.fromhex(STORED["messages"][name])


def test_every_message_kind_has_a_test_vector() -> None:
    assert {kind for kind, _, _ in make_wire.EXAMPLES.values()} == set(MessageKind)
    assert list(STORED["messages"]) == NAMES


def default_of(field: dataclasses.Field[Any]) -> Any:
    return field.default if field.default_factory is dataclasses.MISSING else field.default_factory()


def plain(value: Any) -> Any:
    """A dataclass as the second decoder would see it."""
    if dataclasses.is_dataclass(value) and not isinstance(value, type):
        sent = [
            field
            for field in dataclasses.fields(value)
            if field.metadata not in (SPARSE, MUST_UNDERSTAND) or getattr(value, field.name) != default_of(field)
        ]
        table = {field.name: plain(getattr(value, field.name)) for field in sent}
        if required := [field.name for field in sent if field.metadata == MUST_UNDERSTAND]:
            table["must_understand"] = required
        return table
    if isinstance(value, Enum):
        return value.value
    if isinstance(value, tuple | list):
        return [plain(item) for item in value]
    if isinstance(value, dict):
        return {key: plain(item) for key, item in value.items()}
    return value


@pytest.mark.parametrize("name", NAMES)
def test_encoder_output_matches_the_stored_vectors(name: str) -> None:
    # zstd promises the same frame only for the same library version, so compressed bodies are compared opened.
    made, kept = bytes.fromhex(make_wire.make()["messages"][name]), stored(name)
    header, old = parse_header(made), parse_header(kept)
    if not header.fields.compressed:
        assert made == kept
    assert open_body(header.fields, made[header.size :]) == open_body(old.fields, kept[old.size :])


@pytest.mark.parametrize("name", NAMES)
def test_stored_vectors_decode_and_re_encode_to_identical_bytes(name: str) -> None:
    data = stored(name)
    header = parse_header(data)
    assert len(data) == header.message_size
    assert header.fields.encode() == data[: len(header.fields.encode())]
    assert header.encode() == data[: header.size]
    kind, _, body = make_wire.EXAMPLES[name]
    if kind is MessageKind.UPDATE:
        extension = UpdateExtension.decode(header)
        assert extension.encode() == header.extension
        assert [box[:1] for box in extension.boxes] == ([b"G", b"C"] if name == "update_secure" else [])
    else:
        raw = open_body(header.fields, data[header.size :])
        decoded = codec.decode(type(body), raw, limit=len(raw))
        assert decoded == body
        assert codec.encode(decoded) == raw


@pytest.mark.parametrize("name", NAMES)
def test_second_decoder_reads_the_expected_fields_from_stored_vectors(name: str) -> None:
    seen = second_decoder.message(stored(name), AUTHORITY)
    kind, role, body = make_wire.EXAMPLES[name]
    assert seen["body"] == plain(body)
    assert (seen["kind"], seen["round"], seen["sequence"]) == (kind.name.lower(), 4, 100)
    assert seen["from"]["role"] == role.name.lower()
    assert seen["from"]["fleet"] == "vectors"
    header = parse_header(stored(name))
    assert seen["header_hash"] == header.hash
    assert seen["message_id"] == header.fields.message_id
    if kind is MessageKind.UPDATE:
        extension = UpdateExtension.decode(header)
        assert seen["extension"] == plain(extension)


@pytest.mark.long_cases
@pytest.mark.parametrize("name", NAMES)
def test_second_decoder_rejects_tampered_messages(name: str) -> None:
    data = bytearray(stored(name))
    data[44] ^= 1
    with pytest.raises(second_decoder.InvalidSignature):
        second_decoder.message(bytes(data), AUTHORITY)
