"""Covers the rule that a released format takes only compatible additions, and that another format is named as that."""

from __future__ import annotations

import importlib.util
from pathlib import Path

import msgpack
import pytest
from fleetfed_testing.small_models import small_model

from fleetfed.shared.errors import RemoteProtocolError
from fleetfed.shared.model.card import ModelCard
from fleetfed.shared.version import VERSION

_SPEC = importlib.util.spec_from_file_location("make_formats", Path(__file__).with_name("make_formats.py"))
assert _SPEC is not None
assert _SPEC.loader is not None
formats = importlib.util.module_from_spec(_SPEC)
_SPEC.loader.exec_module(formats)


def test_formats_match_the_recorded_snapshot_for_this_version() -> None:
    found = formats.describe()
    assert not set(found) ^ set(formats.RECORD.read_text().splitlines()), "run `make generated`"
    assert not formats.objections(found)
    for expected in ("Plan.round", "ModelCard.inputs", "Policy.same_work", "_Record.spent", "column rounds.number"):
        assert any(line.startswith(expected) for line in found)


RELEASED = [
    "FleetFed 1.2.0, format 5",
    "Plan.purpose: [Train, Evaluate]",
    "Commit.plan: bytes",
    "QuarantineList.devices: str",
    "column rounds.number: Integer",
]


@pytest.mark.parametrize(
    ("line", "is_compatible"),
    [
        ("Plan.hint: int = 0 (sparse)", True),
        ("Plan.limit: int = 0 (must_understand)", True),
        ("Plan.limit: int = 0", False),
        ("Commit.limit: int = 0 (must_understand)", False),
        ("QuarantineList.hint: int = 0 (sparse)", False),
        ("NewClass.size: int", True),
        ("Mode = sealed", True),
        ("column rounds.note: Text (optional)", True),
        ("column rounds.note: Text", False),
    ],
)
def test_a_released_format_takes_only_additions_that_the_release_can_handle(line: str, is_compatible: bool) -> None:
    assert (not formats.incompatible(RELEASED, [*RELEASED, line])) == is_compatible


def test_a_released_field_changes_only_with_the_format_but_may_gain_a_purpose() -> None:
    assert formats.incompatible(RELEASED, RELEASED[:-1])
    assert not formats.incompatible(RELEASED, ["FleetFed 1.3.0, format 6"])
    assert not formats.incompatible(RELEASED, [each.replace("Evaluate", "Evaluate, Uptime") for each in RELEASED])


def test_card_format_mismatch_is_reported_before_field_validation() -> None:
    current = small_model()[1].format
    with pytest.raises(RemoteProtocolError, match=f"card has format 1, but FleetFed {VERSION} uses format {current}"):
        ModelCard.decode(msgpack.packb({"format": 1, "name": 7}))
