"""The version of the package and of its formats."""

from __future__ import annotations

from fleetfed.shared.version import FORMAT_VERSION, VERSION, format_mismatch_message, software_version


def test_software_version_contains_command_name_and_version() -> None:
    assert software_version("gateway") == f"fleetfed-gateway {VERSION}"


def test_format_mismatch_message_reports_found_and_expected_format() -> None:
    assert (
        format_mismatch_message("the card", 9)
        == f"the card has format 9, but FleetFed {VERSION} uses format {FORMAT_VERSION}"
    )
    assert format_mismatch_message("the card", 9, 12).endswith("uses format 12")
