"""Track how much a running task may disclose in message fields that are not masked."""

from __future__ import annotations

from fleetfed.device.incoming.trust import DeviceTrust
from fleetfed.device.modes.disclosure import Disclosure, allowed_disclosure
from fleetfed.device.participation.readiness import ReadinessTracker
from fleetfed.device.storage.ledger import PrivacySpending
from fleetfed.device.storage.store import DeviceStore
from fleetfed.shared.trust.identity import Identity


class DisclosureLimit:
    """Derives the limit from the policies, the privacy spending and the owner's pause.

    Attributes:
        spending: This task's privacy spending. The executor sets it, because accepting a DP plan changes the spending
            before the ledger is written.
    """

    def __init__(self, identity: Identity, store: DeviceStore, trust: DeviceTrust, readiness: ReadinessTracker) -> None:
        self._fleet = identity.certificate.fleet
        self._inherited = identity.spent
        self._store = store
        self._trust = trust
        self._readiness = readiness
        self.spending = self.stored_spending()

    @property
    def allowed(self) -> Disclosure:
        """The most that the device's messages may reveal now."""
        if self._readiness.paused:
            return Disclosure.PARTICIPATION
        total = self.spending.plus(self.in_other_tasks())
        policies = self._trust.verifier.policy, self._trust.receiver.own_policy
        return min(allowed_disclosure(policy, total) for policy in policies if policy)

    def stored_spending(self) -> PrivacySpending:
        """Return this task's durable privacy spending."""
        return self._store.spending(self._fleet).with_at_least(self._inherited)

    def in_other_tasks(self) -> PrivacySpending:
        """Return the privacy spending in the device's other tasks."""
        return self._store.ledger.in_other_tasks(self._fleet, self._store.task, inherited=self._inherited)
