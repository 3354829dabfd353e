"""The name of a site in the dashboard."""

from __future__ import annotations

from fleetfed_testing.replies import reply

from fleetfed.sdk.client.dashboard.view import Site


def test_a_site_is_named_after_its_gateway_until_its_own_name_is_known() -> None:
    assert [reply(Site, id="g-1", state="ready", site=site).name for site in ("", "north")] == ["g-1", "north"]
