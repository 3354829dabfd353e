"""Records, and the columns that encode their fields."""

from __future__ import annotations

from dataclasses import replace

import pytest

from fleetfed.cloud_coordinator.coordinator.storage.store import CoordinatorStore
from fleetfed.cloud_coordinator.coordinator.storage.tables import (
    Encoded,
    Packed,
)
from fleetfed.shared.errors import CorruptStateError
from fleetfed.shared.wire.envelope import MessageId
from fleetfed.shared.wire.messages import BlobRef
from tests.cloud_coordinator.coordinator.storage.records import EXCHANGE, MEMBER, ROUND


@pytest.mark.long_cases
def test_stored_reveal_result_determines_the_contributors(store: CoordinatorStore) -> None:
    store.open_round(ROUND)
    names = [bytes([number]) * 16 for number in range(4)]
    members = tuple(
        replace(MEMBER, device=f"d{number}", message_id=MessageId(name), owner="acme")
        for number, name in enumerate(names)
    )
    store.add_exchange(replace(EXCHANGE, members=members))
    assert store.exchanges(3)[0].contributors == ()
    store.add_reveal(round=3, gateway="g", header=b"r" * 32, words=b"", receipt=b"")
    found = store.exchanges(3)[0]
    assert not found.failed
    assert found.contributors == found.members == members
    store.add_exchange(replace(EXCHANGE, gateway="a", members=members))
    store.add_reveal(round=3, gateway="a", header=b"r" * 32, words=b"", receipt=b"", failed="out_of_range")
    assert store.exchanges(3)[0].contributors == ()


def test_answered_count_includes_declined_excluded_and_rejected_devices() -> None:
    exchange = replace(EXCHANGE, declined={"busy": 2}, excluded={"revoked": 4}, rejected={"outlier": 8, "late": 16})
    assert exchange.answered == 1 + 2 + 4 + 8 + 16


@pytest.mark.parametrize("column", [Packed(), Encoded(BlobRef)], ids=["packed", "encoded"])
def test_undecodable_column_raises_corrupt_state_error(column: Packed | Encoded) -> None:
    with pytest.raises(CorruptStateError):
        column.process_result_value(b"\xc1", None)


def test_incomplete_privacy_statement_raises_corrupt_state_error() -> None:
    assert replace(ROUND, report={}).privacy is None
    with pytest.raises(CorruptStateError, match="privacy statement of round 3"):
        _ = replace(ROUND, report={"privacy": {"epsilon": 1.0}}).privacy
