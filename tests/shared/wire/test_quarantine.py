"""A plan names its quarantine list by a digest."""

from __future__ import annotations

import pytest
from fleetfed_testing.signed_fleet import SignedFleet

from fleetfed.shared.errors import RejectReason, RemoteProtocolError
from fleetfed.shared.wire.messages import Eligibility, Plan
from fleetfed.shared.wire.quarantine import encode_quarantine, is_quarantine_of, quarantine_digest, quarantined_by


def plan_without(*devices: str) -> Plan:
    return SignedFleet().plan(eligibility=Eligibility(quarantine=quarantine_digest(encode_quarantine(devices))))[0]


def test_quarantine_list_is_independent_of_device_order() -> None:
    assert quarantined_by(plan_without("d-1", "d-2"), encode_quarantine(["d-2", "d-1"])) == {"d-1", "d-2"}


def test_plan_without_quarantine_ignores_the_retained_list() -> None:
    assert is_quarantine_of(plan_without(), b"garbage")
    assert quarantined_by(plan_without(), b"garbage") == frozenset()


@pytest.mark.parametrize("devices", [[], ["d-2"], ["d-1", "d-2"]])
def test_quarantine_list_that_does_not_match_the_plan_is_rejected(devices: list[str]) -> None:
    with pytest.raises(RemoteProtocolError) as caught:
        quarantined_by(plan_without("d-1"), encode_quarantine(devices))
    assert caught.value.reason is RejectReason.BODY_MISMATCH
