"""Delete a device's record from one model's database, and find the last version without the device's updates.

An update cannot be removed from a sum. A rollback to that version is the only exact way to remove it from the model.
"""

from __future__ import annotations

from fleetfed.cloud_coordinator.coordinator.storage.store import CoordinatorStore
from fleetfed.shared.control.replies import Withdrawal


def withdraw(store: CoordinatorStore, device: str) -> Withdrawal:
    """Delete a device's record in the surrounding transaction, and return what it said.

    No round may be open, because that round could record the device again.
    """
    record = store.device(device)
    first = store.round(record.first_round) if record else None
    before = store.version(first.base) if first else None
    store.forget_device(device)
    lost = store.first_lost_round()
    return Withdrawal(
        device=device,
        contributions=record.contributions if record else 0,
        last_version_without=before.version if before else 0,
        kept=before is not None and before.file is not None,
        uncertain=lost is not None and (first is None or lost < first.number),
    )
