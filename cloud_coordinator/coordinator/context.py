"""The resources that most parts of one task's coordinator need."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass

from fleetfed.cloud_coordinator.coordinator.config import CoordinatorConfig
from fleetfed.cloud_coordinator.coordinator.publishing.outbox import Outbox
from fleetfed.cloud_coordinator.coordinator.storage.store import CoordinatorStore
from fleetfed.shared.monitoring.counters import Counters
from fleetfed.shared.system.blobstore import BlobStore
from fleetfed.shared.trust.signer import Signer
from fleetfed.shared.trust.verifier import Verifier


@dataclass(frozen=True, kw_only=True, eq=False)
class Context:
    """A task's settings, storage, keys and clock. It makes no decisions.

    Attributes:
        task: The task's name, which is empty for the default task.
        outbox: Runs transactions, and sends their packets afterwards.
        rejected: The counts of rejected messages, by reason.
        clock: Returns unix milliseconds.
        randomness: Returns the given number of random bytes.
        wake: Makes the coordinator recompute its timer. Call it when a deadline may have moved.
    """

    config: CoordinatorConfig
    task: str
    store: CoordinatorStore
    blobs: BlobStore
    outbox: Outbox
    signer: Signer
    verifier: Verifier
    rejected: Counters
    clock: Callable[[], int]
    randomness: Callable[[int], bytes]
    wake: Callable[[], None]
