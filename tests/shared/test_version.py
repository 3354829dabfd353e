"""The version of the package and of its formats."""

from __future__ import annotations

from fleetfed.shared.version import FORMAT, VERSION, other_format, software_version


def test_the_software_version_has_the_form_by_which_old_state_directories_are_recognized() -> None:
    assert software_version("gateway") == f"fleetfed-gateway {VERSION}"


def test_another_format_is_named_together_with_the_expected_one() -> None:
    assert other_format("the card", 9) == f"the card has format 9, but FleetFed {VERSION} uses format {FORMAT}"
    assert other_format("the card", 9, 12).endswith("uses format 12")
