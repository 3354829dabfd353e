"""Covers the rule that a changed format raises the version, and that another format is named as that."""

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
    for expected in ("Plan.round", "ModelCard.inputs", "Policy.same_work", "_Record.floor", "column rounds.number"):
        assert any(line.startswith(expected) for line in found)


@pytest.mark.parametrize(
    ("heading", "current", "objection"),
    [
        ("## 1.2.0 (unreleased)", ["FleetFed 1.2.0, format 5", "Plan.round: str"], ""),
        ("## 1.2.0", ["FleetFed 1.2.1, format 5", "Plan.round: int"], ""),
        ("## 1.2.0", ["FleetFed 1.2.0, format 5", "Plan.round: str"], "raise FORMAT"),
        ("## 1.2.0", ["FleetFed 1.2.1, format 6", "Plan.round: str"], "raise FORMAT"),
        ("## 1.2.0", ["FleetFed 1.3.0, format 5", "Plan.round: str"], "raise FORMAT"),
        ("## 1.2.0", ["FleetFed 1.3.0, format 6", "Plan.round: str"], ""),
    ],
)
def test_a_released_format_changes_only_with_the_version(heading: str, current: list[str], objection: str) -> None:
    found = formats.objection(["FleetFed 1.2.0, format 5", "Plan.round: int"], current, heading)
    assert objection in found if objection else not found


def test_card_format_mismatch_is_reported_before_field_validation() -> None:
    current = small_model()[1].format
    with pytest.raises(RemoteProtocolError, match=f"card has format 1, but FleetFed {VERSION} uses format {current}"):
        ModelCard.decode(msgpack.packb({"format": 1, "name": 7}))
