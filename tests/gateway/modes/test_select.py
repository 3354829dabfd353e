"""The rules that a plan's mode selects."""

from __future__ import annotations

import pytest
from fleetfed_testing.signed_fleet import SignedFleet

from fleetfed.gateway.modes.select import select_rules
from fleetfed.shared.errors import RejectReason, RemoteProtocolError


def test_a_single_update_may_be_revealed_in_a_plain_round_only(fleet: SignedFleet) -> None:
    select_rules(fleet.plan()[0], fleet.ring).check_part(["owner"], proposed=1)
    with pytest.raises(RemoteProtocolError) as caught:
        select_rules(fleet.plan(secure=fleet.secure())[0], fleet.ring).check_part(["owner"], proposed=1)
    assert caught.value.reason is RejectReason.BELOW_MINIMUM
