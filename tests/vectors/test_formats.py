"""Covers the rule that a released format takes only compatible additions, and that another format is named as that."""

from __future__ import annotations

import importlib.util
from pathlib import Path

import msgpack
import pytest
from fleetfed_testing.releases import FIXTURE_COMMITS
from fleetfed_testing.small_models import small_model

from fleetfed.shared.errors import RemoteProtocolError
from fleetfed.shared.model.card import ModelCard
from fleetfed.shared.version import VERSION

_SPEC = importlib.util.spec_from_file_location("make_formats", Path(__file__).with_name("make_formats.py"))
assert _SPEC is not None
assert _SPEC.loader is not None
formats = importlib.util.module_from_spec(_SPEC)
_SPEC.loader.exec_module(formats)


@pytest.mark.long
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


def test_a_field_with_a_default_may_become_optional():
    released, omitted, as_nil = (
        [*RELEASED, f"Plan.limit: {each}"] for each in ("int = 1", "[int, NoneType] (sparse)", "[int, NoneType]")
    )
    assert not formats.incompatible(released, omitted)
    assert formats.incompatible(released, as_nil)


def test_an_older_release_allows_any_addition_but_no_change():
    assert not formats.incompatible(RELEASED, [*RELEASED, "Plan.limit: int = 0"], is_previous=False)
    assert formats.incompatible(RELEASED, RELEASED[:-1], is_previous=False)
    assert formats.incompatible(RELEASED, [each.replace("bytes", "str") for each in RELEASED], is_previous=False)


@pytest.mark.parametrize(
    ("layout", "is_readable"),
    [("<4sII", True), ("<4sIH2x", True), ("<4sIQ", False), ("<4siI", False), ("<4s4xI", False), (">4sII", False)],
)
def test_the_padding_of_an_older_releases_layout_may_become_a_field(layout, is_readable):
    released, current = ([*RELEASED, f"layout a.HEADER: {each}"] for each in ("<4sI4x", layout))
    assert (not formats.incompatible(released, current, is_previous=False)) == is_readable
    assert formats.incompatible(released, current)


def test_a_default_may_follow_the_softwares_version():
    released, current = ([f"FleetFed {each}, format 5", f"Backup.software: str = {each}"] for each in ("1.2", "1.3"))
    assert not formats.incompatible(released, current)


def test_every_release_is_compared_and_only_the_previous_one_limits_additions():
    current = formats.RECORD.read_text().splitlines()
    assert formats.objections([*current, "Plan.limit: int = 0"]) == [
        f"not a compatible addition: Plan.limit: int = 0 (since {FIXTURE_COMMITS[-1]})"
    ]
    objections = " ".join(formats.objections([line for line in current if not line.startswith("Plan.round:")]))
    assert all(f"(since {release})" in objections for release in ("0.4.0", *FIXTURE_COMMITS))


def test_card_format_mismatch_is_reported_before_field_validation() -> None:
    current = small_model()[1].format
    with pytest.raises(RemoteProtocolError, match=f"card has format 1, but FleetFed {VERSION} uses format {current}"):
        ModelCard.decode(msgpack.packb({"format": 1, "name": 7}))
