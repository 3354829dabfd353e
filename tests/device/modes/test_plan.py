"""A plan selects its secrecy and its privacy independently."""

from __future__ import annotations

import pytest
from fleetfed_testing.training_jobs import plan, signed

from fleetfed.device.storage.ledger import PrivacySpending
from fleetfed.shared.wire.masking import SecureAggregation
from fleetfed.shared.wire.privacy import Mechanism, Privacy

SECURE = SecureAggregation(seal_key=bytes(range(32)))
PRIVACY = Privacy(
    mechanism=Mechanism.COORDINATOR, clip=100.0, noise_multiplier=1.0, max_participations=1, epsilon=10.0, delta=1e-6
)


@pytest.mark.parametrize("secure", [None, SECURE])
@pytest.mark.parametrize("privacy", [None, PRIVACY])
def test_masking_waits_for_a_cosignature_and_privacy_costs_a_participation(
    secure: SecureAggregation | None, privacy: Privacy | None
) -> None:
    asked = signed(plan(secure=secure, privacy=privacy))
    waits = asked.mode.secrecy.gateway_key(None) is None
    costs = asked.mode.privacy.debit(PrivacySpending(), asked.hash, None, b"") is not None
    assert (waits, costs) == (secure is not None, privacy is not None)
