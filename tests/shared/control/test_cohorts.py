"""What operators read about sites that are too small for masked sums."""

from __future__ import annotations

import pytest

from fleetfed.shared.control.cohorts import describe_shortage, remedy
from fleetfed.shared.wire.messages import ShortSite

ASIDE = ShortSite(site="north", devices=4, needed=5, reasons={"lost": 2, "quarantined": 1}, quarantined=("d-03",))


def test_shortage_message_reports_site_device_count_and_reasons() -> None:
    assert describe_shortage(ASIDE) == (
        "site north has 4 of the 5 devices that secure aggregation needs, so it is excluded "
        "(lost: 2; quarantined: d-03)"
    )


def test_long_list_of_quarantined_devices_is_truncated_with_a_count() -> None:
    many = ShortSite(site="north", devices=4, needed=5, reasons={"quarantined": 7}, quarantined=("d-03", "d-04"))
    assert describe_shortage(many).endswith(" (quarantined: d-03, d-04 and 5 more)")


def test_site_with_too_few_owners_reports_owner_count_and_remedy() -> None:
    alike = ShortSite(site="north", devices=5, needed=5, owners=1, owners_needed=2)
    assert "has devices from 1 of the 2 owners that secure aggregation needs" in describe_shortage(alike)
    assert "--minimum-owners 1" in remedy(alike)


@pytest.mark.parametrize(
    ("site", "command"),
    [
        (ASIDE, "fleetfed fleet unquarantine d-03"),
        (ASIDE, "fleetfed round start --minimum-cohort 4"),
        (ShortSite(site="north", devices=4, needed=5, reasons={"lost": 1}), "fleetfed fleet devices --site north"),
        (ShortSite(site="a b", devices=0, needed=5, reasons={"lost": 1}), "fleetfed fleet devices --site 'a b'"),
    ],
)
def test_shortage_remedy_includes_the_command_to_run(site: ShortSite, command: str) -> None:
    assert f"`{command}`" in remedy(site)


def test_remedy_for_single_device_site_suggests_a_larger_site() -> None:
    assert remedy(ShortSite(site="north", devices=1, needed=5)).startswith("let its devices share a gateway")
