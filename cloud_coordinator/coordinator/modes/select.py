"""Add the configured masking and noise to a plan, and choose the mode that handles a plan's updates."""

from __future__ import annotations

from dataclasses import asdict, dataclass, replace

from fleetfed.cloud_coordinator.coordinator.context import Context
from fleetfed.cloud_coordinator.coordinator.counters import CoordinatorCounters
from fleetfed.cloud_coordinator.coordinator.modes.base import RoundUpdates
from fleetfed.cloud_coordinator.coordinator.modes.plain import PlainUpdates
from fleetfed.cloud_coordinator.coordinator.modes.secure import MaskedUpdates
from fleetfed.cloud_coordinator.coordinator.privacy.budget import PrivacyBudget, PrivacyBudgetError
from fleetfed.cloud_coordinator.coordinator.settings.rounds import RoundConfig
from fleetfed.cloud_coordinator.coordinator.storage.tables import PRIVACY_KEY
from fleetfed.cloud_coordinator.coordinator.training.noise import EligibleFleet
from fleetfed.cloud_coordinator.coordinator.training.step import ring_of
from fleetfed.cloud_coordinator.coordinator.training.versions import Versions
from fleetfed.cloud_coordinator.coordinator.workers import Workers
from fleetfed.shared.aggregate.accumulator import Ring
from fleetfed.shared.secure.box import SealSecret
from fleetfed.shared.trust.policy import policy_gaps
from fleetfed.shared.wire.envelope import Digest
from fleetfed.shared.wire.masking import SecureAggregation
from fleetfed.shared.wire.messages import Mode, Plan


@dataclass(kw_only=True, eq=False)
class Modes:
    """The modes of one task's rounds."""

    context: Context
    versions: Versions
    budget: PrivacyBudget
    counters: CoordinatorCounters

    def protect(self, plan: Plan, config: RoundConfig, secret: SealSecret, fleet: EligibleFleet) -> Plan:
        """Add the masks and the noise that the settings ask for to a plain plan.

        Raises:
            ConfigError: No noise meets the budget.
            PrivacyBudgetError: The budget does not cover the round.
            RemoteProtocolError: `WRONG_SHAPE`: the members could not derive a ring from the plan.
        """
        plan = with_masks(plan, config, secret.public)
        if config.privacy is not None:
            if not plan.trains:
                raise PrivacyBudgetError(
                    "the privacy budget for DP rounds does not cover evaluation rounds or statistics. Set `metrics` "
                    "for the training, or use a validation set, public data or the sensor's data sheet."
                )
            card = self.versions.card(self.versions.recent[0])
            plan = self.budget.make_private(plan, config, card, tolerance=self.versions.noise_tolerance(), fleet=fleet)
        self._ring(plan)
        return plan

    def charge(self, plan: Plan) -> dict[str, object]:
        """Charge a new round to the privacy budget. Return the round's mode and cost, for its report."""
        if plan.privacy is not None:
            self.budget.spend(plan, plan.privacy)
        report: dict[str, object] = {"mode": plan.mode.value}
        if statement := self.budget.statement(plan.round):
            report[PRIVACY_KEY] = asdict(statement)
        return report

    def updates(self, plan: Plan, plan_hash: Digest, secret: SealSecret | None) -> RoundUpdates:
        """Return the handler of a signed plan's updates."""
        ring = self._ring(plan)
        workers = Workers(self.context.config.workers)
        store = self.context.store
        if plan.secure is None:
            return PlainUpdates(plan, plan_hash, ring, secret, workers=workers)
        return MaskedUpdates(plan, plan_hash, ring, secret, workers=workers, store=store, counters=self.counters)

    def policy_gaps(self, config: RoundConfig, last: RoundUpdates | None) -> list[str]:
        """Return the ways in which the policy allows less privacy than these settings and the ``last`` round use."""
        # Use the last plan's DP parameters, because the epsilon is computed only when a plan is made.
        privacy = last.plan.privacy if last and config.privacy else None
        return policy_gaps(self.context.verifier.policy, masking_of(config, b""), privacy)

    def _ring(self, plan: Plan) -> Ring:
        return ring_of(plan, self.versions.card(self.versions.recent[0]) if plan.trains else None)


def with_masks(plan: Plan, config: RoundConfig, seal_key: bytes) -> Plan:
    """Return a plan in the configured mode. Devices seal the seeds of their masks to ``seal_key``."""
    return replace(plan, mode=config.aggregation.mode, secure=masking_of(config, seal_key))


def masking_of(config: RoundConfig, seal_key: bytes) -> SecureAggregation | None:
    """Return the masking that the settings ask for, or None for plain rounds."""
    if config.aggregation.mode is Mode.PLAIN:
        return None
    return SecureAggregation(
        seal_key=seal_key,
        minimum_cohort=config.aggregation.minimum_cohort,
        minimum_owners=config.aggregation.minimum_owners,
    )
