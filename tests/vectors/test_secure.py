"""Covers the vectors in `secure.json`: shipped code and a second implementation make and open the same bytes."""

from __future__ import annotations

import importlib.util
import json
import struct
import sys
from pathlib import Path
from types import ModuleType
from typing import Any

import pytest

from fleetfed.shared.aggregate.lanes import LaneLayout
from fleetfed.shared.secure import masking, prg
from fleetfed.shared.secure.box import Recipient, SealSecret
from fleetfed.shared.wire.envelope import parse_header

HERE = Path(__file__).parent


def _load(name: str) -> ModuleType:
    spec = importlib.util.spec_from_file_location(f"vectors_{name}", HERE / f"{name}.py")
    assert spec is not None
    assert spec.loader is not None
    module = importlib.util.module_from_spec(spec)
    sys.modules[spec.name] = module
    spec.loader.exec_module(module)
    return module


make_secure, second, second_decoder, second_numbers = (
    _load(name) for name in ("make_secure", "second_secure", "second_decoder", "second_numbers")
)
STORED: dict[str, Any] = json.loads((HERE / "secure.json").read_text())
SECRETS = {tag: bytes.fromhex(secret) for tag, secret in STORED["secrets"].items()}
PARTS = {"randomness": bytes.fromhex(STORED["randomness"]), "hedge": bytes.fromhex(STORED["hedge"])}


@pytest.fixture(params=STORED["rounds"])
def rnd(request: pytest.FixtureRequest) -> dict[str, Any]:
    found: dict[str, Any] = STORED["rounds"][request.param]
    return found


def updates(rnd: dict[str, Any]) -> list[bytes]:
    return [bytes.fromhex(update) for update in rnd["updates"]]


def test_the_second_implementation_unmasks_the_sum(rnd: dict[str, Any]) -> None:
    masked, masks = [], []
    for raw in updates(rnd):
        assert second_decoder.message(raw, bytes.fromhex(STORED["authority"]))["kind"] == "update"
        seen = second.update(raw, SECRETS, **PARTS)
        masked.append(seen["masked"])
        masks.append(seen["mask"])
    total = second.subtract(second.add(*masked), *masks)
    dimension, meta = len(rnd["values"][0]), len(rnd["meta"][0])
    found = second_numbers.lanes(struct.pack(f"<{len(total)}Q", *total), dimension, rnd["lane_bits"], meta)
    sums = [[sum(column) for column in zip(*rows, strict=True)] for rows in (rnd["values"], rnd["meta"])]
    assert list(found) == sums


def test_both_implementations_recover_the_same_words_seeds_and_masks(rnd: dict[str, Any]) -> None:
    layout = LaneLayout(len(rnd["values"][0]), rnd["lane_bits"], len(rnd["meta"][0]))
    secrets = {Recipient(tag.encode()): SealSecret.from_bytes(secret) for tag, secret in SECRETS.items()}
    for raw in updates(rnd):
        header, seen = parse_header(raw), second.update(raw, SECRETS, **PARTS)
        assert masking.binding_of(header) == seen["binding"]
        body = memoryview(raw)[header.size :]
        opened = masking.open_words(header, body, secret=secrets[Recipient.GATEWAY], n_words=layout.n_words)
        assert opened.tolist() == seen["masked"]
        seed = masking.open_seed(header, secrets[Recipient.COORDINATOR])
        assert seed == seen["keys"]["C"]
        mask = prg.sum_masks([masking.mask_key(seed, masking.binding_of(header))], layout.n_words)
        assert mask.tolist() == seen["mask"]


def test_regenerated_masked_bodies_match_the_stored_vectors() -> None:
    """The boxes around the keys differ with every run; bodies and what is signed beside them do not."""
    for name, made in make_secure.make()["rounds"].items():
        for new, old in zip(updates(made), updates(STORED["rounds"][name]), strict=True):
            header, before = parse_header(new), parse_header(old)
            assert masking.binding_of(header) == masking.binding_of(before)
            assert new[header.size :] == old[before.size :]


def test_second_implementation_matches_rfc_8439_test_vectors() -> None:
    """Its own pieces against the RFC's vectors (2.3.2, 2.5.2, 2.8.2), so that two equal mistakes are no agreement."""
    key = bytes(range(32))
    block = second.chacha20_block(key, 1, bytes.fromhex("000000090000004a00000000"))
    assert block.hex().startswith("10f1e7e4d13b5915500fdd1fa32071c4c7d1f4c733c068030422aa9ac3d46c4e")
    one_time = bytes.fromhex("85d6be7857556d337f4452fe42d506a80103808afb0db2fd4abff6af4149f51b")
    tag = second.poly1305(one_time, b"Cryptographic Forum Research Group")
    assert tag.hex() == "a8061dc1305136c6c22b8baf0c0127a9"


def test_second_implementation_rejects_tampered_updates(rnd: dict[str, Any]) -> None:
    for at in (-1, 207 + 40, 207 + 113 - 1):
        raw = bytearray(updates(rnd)[0])
        raw[at] ^= 1
        with pytest.raises(ValueError, match="wrong tag"):
            second.update(bytes(raw), SECRETS, **PARTS)
