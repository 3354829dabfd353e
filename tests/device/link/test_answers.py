"""A stored answer is sent again byte for byte."""

from __future__ import annotations

import pytest
from fleetfed_testing.device_site import Site

from fleetfed.shared.wire.messages import (
    MemberState,
)


@pytest.mark.long
def test_restarted_device_resends_an_identical_update(site: Site) -> None:
    site.gateway.receipts = "silent"
    stop = site.thread()
    site.publish_model()
    site.next_plan()
    site.update(1)
    stop()
    site.gateway.wait(lambda: site.gateway.presence["d-1"].state is MemberState.SLEEPING)
    site.gateway.receipts = None
    site.thread()
    site.update(2)
    assert site.gateway.messages[0] == site.gateway.messages[1]
    site.wait_status(lambda s: s["rounds"][0]["outcome"] == "accepted")


@pytest.mark.long
def test_identical_update_is_resent_after_a_broker_restart(site: Site) -> None:
    site.gateway.receipts = "silent"
    site.thread()
    site.publish_model()
    site.next_plan()
    site.update(1)
    site.broker.restart()
    site.update(2)
    assert site.gateway.messages[0] == site.gateway.messages[1]
