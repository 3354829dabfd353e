"""A name is untrusted text."""

from __future__ import annotations

import pytest

from fleetfed.shared.trust.admission import label_of
from fleetfed.shared.trust.device_names import display_names, name_order, safe_name, with_name


@pytest.mark.parametrize(
    ("claimed", "shown"),
    [
        ("", ""),
        ("Till 17.shop", "Till 17.shop"),
        ("\x1b[2Ja\n`b`\u202e", "__2Ja _b__"),
        ("\u0501-07", "_-07"),
        (" D-07", "name:D-07"),
        ("12345", "name:12345"),
        (label_of(7), f"name:{label_of(7)}"),
        ("--undo", "name:--undo"),
        ("Alice", "name:Alice"),
        ("1" * 64 + "x", "name:" + "1" * 59),
        ("1" * 63 + " x", "name:" + "1" * 59),
        ("-" * 58 + " x", "name:" + "-" * 58),
    ],
)
def test_a_name_is_plain_short_and_unlike_any_id(claimed: str, shown: str) -> None:
    assert safe_name(claimed, {"alice"}) == shown
    assert safe_name(shown, {"alice"}) == shown


def test_id_is_followed_by_a_name_only_if_the_device_has_one() -> None:
    assert with_name("d-1", {"d-1": "till"}) == "d-1 (till)"
    assert with_name("d-2", {"d-1": "till"}) == "d-2"


def test_name_is_followed_by_the_id_only_if_another_device_has_it_in_any_case() -> None:
    names = {"d-1": "pump", "d-2": "Pi", "d-3": "pi"}
    assert display_names(names) == {"d-1": "pump", "d-2": "Pi (d-2)", "d-3": "pi (d-3)"}


def test_names_sort_as_lowercase_text_with_numbers_by_value() -> None:
    names = ["Pump", "pier", "pi_north", "Pi-10", "pi-2"]
    assert sorted(names, key=name_order) == ["pi-2", "Pi-10", "pi_north", "pier", "Pump"]
