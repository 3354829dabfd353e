"""Store the privacy account of differentially private rounds.

The transaction that opens a round stores the account with that round in it. An aborted round stays in the account,
because devices have charged it to their own ledgers.
"""

from __future__ import annotations

import asyncio
import bisect
import math
from dataclasses import replace
from functools import lru_cache
from typing import Final

from fleetfed.cloud_coordinator.coordinator.privacy import accounting, schedule
from fleetfed.cloud_coordinator.coordinator.privacy.accounting import Account, Segment
from fleetfed.cloud_coordinator.coordinator.privacy.fleet_size import fleet_size_warnings
from fleetfed.cloud_coordinator.coordinator.privacy.grid import privacy_of, quantization_of
from fleetfed.cloud_coordinator.coordinator.settings.privacy import PrivacyConfig
from fleetfed.cloud_coordinator.coordinator.settings.rounds import RoundConfig
from fleetfed.cloud_coordinator.coordinator.storage.store import CoordinatorStore
from fleetfed.cloud_coordinator.coordinator.training.noise import Cohort, EligibleFleet, NoiseTolerance
from fleetfed.cloud_coordinator.coordinator.training.sketch import choose_slots
from fleetfed.shared.aggregate.lanes import WORD_BITS
from fleetfed.shared.aggregate.meta import DP_META_UINT64_COUNT
from fleetfed.shared.control.replies import PrivacyStatement
from fleetfed.shared.errors import CorruptStateError, FleetFedError, TooOldError, UnreadableStateError
from fleetfed.shared.model.card import ModelCard
from fleetfed.shared.system.files import add_checksum, strip_checksum
from fleetfed.shared.wire import codec
from fleetfed.shared.wire.analytics import AnalyticsQuery
from fleetfed.shared.wire.messages import Manifest, Plan
from fleetfed.shared.wire.privacy import Privacy

PRIVACY_ACCOUNT_DOCUMENT: Final = "privacy"
_EPSILON_RELATIVE_TOLERANCE: Final = 1e-6
"""Absorbs rounding errors in the comparison with the budget."""


class PrivacyBudgetError(FleetFedError):
    """The privacy budget does not cover one more round. The message gives the fix."""


class PrivacyBudget:
    """The privacy account of one coordinator.

    Args:
        store: The database.
        signer: Id of the key that signs plans.
    """

    def __init__(self, store: CoordinatorStore, *, signer: bytes) -> None:
        self._store = store
        self._signer = signer
        # Calibrating the noise is slow, and a plan needs it for the model and for its sketch.
        self._privacy_of = lru_cache(maxsize=2)(privacy_of)

    @staticmethod
    async def prepare(*config: RoundConfig) -> None:
        """Import the accounting library in a thread, if any of these settings needs it."""
        if any(settings.privacy is not None for settings in config):
            await asyncio.to_thread(accounting.load)

    @staticmethod
    def limits(config: RoundConfig) -> dict[str, float]:
        """Return the epsilon and delta that all rounds together must not exceed, or zeros for no limit."""
        privacy = config.privacy
        return {"epsilon": 0, "delta": 0} if privacy is None else {"epsilon": privacy.epsilon, "delta": privacy.delta}

    def account(self) -> Account:
        """Return the account of all rounds so far.

        Raises:
            StorageError: It is corrupt.
            TooOldError: A newer version has written it.
        """
        stored = self._store.document(PRIVACY_ACCOUNT_DOCUMENT)
        if stored is None:
            return Account()
        # One changed bit could make the account understate the spending.
        content = strip_checksum(stored)
        if content is None:
            raise CorruptStateError("the stored privacy accounting state is corrupt")
        return codec.decode(Account, content, limit=len(content))

    def _required_account(self) -> Account:
        """Return the account in order to charge rounds that have already run. An unreadable account is fatal here."""
        try:
            return self.account()
        except TooOldError as error:
            raise UnreadableStateError.caused_by(error, "the stored privacy account") from error

    def _save(self, account: Account) -> None:
        self._store.put_document(PRIVACY_ACCOUNT_DOCUMENT, add_checksum(codec.encode(account)))

    def make_private(
        self, plan: Plan, rounds: RoundConfig, card: ModelCard, *, tolerance: NoiseTolerance, fleet: EligibleFleet
    ) -> Plan:
        """Add the noise, its grid and the sketch to the plan of a DP round.

        The clip is the configured one, or the largest whose noise the model tolerates with this fleet.

        Raises:
            ConfigError: No noise multiplier meets the budget, or dp-accounting is not installed.
            PrivacyBudgetError: One more round would exceed it.
        """
        config = rounds.privacy
        assert config is not None
        # Freeze the moving statistics: the noise would swamp them, and they would use up the delta's clipped norm. Keep
        # only the counts of the analytics query, because the budget covers nothing else in it.
        analytics = None if plan.counts is None else AnalyticsQuery(counts=plan.counts)
        plan = plan.with_train(training=replace(plan.train.training, live_statistics=False), analytics=analytics)
        cohort = Cohort.expected(rounds, fleet)
        plan = self._with_noise(plan, config, tolerance, cohort)
        if budget := rounds.aggregation.update_budget(card.parameters):
            # The lanes still hold a full cohort, because an overflow would leak information about the noiseless sum.
            lane_bits = plan.train.quantization.lane_bits
            counts = 0 if plan.counts is None or rounds.aggregation.sizes_sketch else plan.counts.size
            words = DP_META_UINT64_COUNT + math.ceil(counts / (WORD_BITS // lane_bits))
            sketch = choose_slots(card, budget=budget, lane_bits=lane_bits, meta_words=words, live=False)
            plan = self._with_noise(plan.with_train(sketch=sketch), config, tolerance, cohort)
        assert plan.privacy is not None
        self._check(plan, plan.privacy, config.epsilon)
        return plan

    def _with_noise(self, plan: Plan, config: PrivacyConfig, tolerance: NoiseTolerance, cohort: Cohort) -> Plan:
        privacy = self._privacy_of(config, plan.train.noised_coordinates)
        clip = min(config.clip, tolerance.largest_clip(privacy, cohort))
        quantization = quantization_of(
            replace(config, clip=clip),
            privacy,
            dimension=plan.train.noised_coordinates,
            tensors=len(plan.train.quantization.clips),
            cohort_cap=plan.quorum.cohort_cap,
            counts=plan.counts is not None,
        )
        return plan.with_train(privacy=privacy, quantization=quantization)

    def fleet_size_warnings(self, rounds: RoundConfig, card: ModelCard, fleet: EligibleFleet) -> tuple[str, ...]:
        """Return a warning if the rounds use DP, and the fleet is too small to train this model within their budget.

        Raises:
            ConfigError: No noise multiplier meets the budget, or dp-accounting is not installed.
        """
        if rounds.privacy is None:
            return ()
        privacy = self._privacy_of(rounds.privacy, card.parameters)
        return fleet_size_warnings(privacy, fleet, fraction=fleet.selected_fraction(rounds), parameters=card.parameters)

    def _check(self, plan: Plan, privacy: Privacy, limit: float) -> None:
        current = self.account()
        projected = current.after(self._segment(plan, privacy), plan.round)
        cost = projected.epsilon(privacy.delta)
        if cost > limit * (1 + _EPSILON_RELATIVE_TOLERANCE):
            raise PrivacyBudgetError(
                f"the privacy budget is spent. The rounds so far cost epsilon {current.epsilon(privacy.delta):.4g} at "
                f"delta {privacy.delta:g}. One more round would bring the total to {cost:.4g}, above the limit of "
                f"{limit:g}. Stop training, or accept a weaker guarantee and raise rounds.privacy.epsilon."
            )

    def spend(self, plan: Plan, privacy: Privacy) -> float:
        """Add a DP round that is being opened to the account; return the epsilon that all DP rounds have spent."""
        account = self.account().after(self._segment(plan, privacy), plan.round)
        account = replace(account, coverage=account.coverage.with_noisy_round(plan.round))
        return self._save_charged(account, privacy).epsilon_spent

    def _save_charged(self, account: Account, privacy: Privacy) -> PrivacyStatement:
        charged = accounting.statement(privacy, account)
        coverage = replace(account.coverage, charged=charged, requires_noise=True)
        self._save(replace(account, coverage=coverage))
        return charged

    def statement(self, last_round: int) -> PrivacyStatement | None:
        """Return the statement about all rounds so far, or None if no DP round is known.

        Raises:
            StorageError: The account is corrupt.
        """
        try:
            return self.account().coverage.statement(last_round)
        except TooOldError:
            # The status must stay available. An attempt to open a round reports the error.
            return None

    def turn_off(self) -> None:
        """Allow rounds without noise, until the next DP round."""
        account = self.account()
        if account.coverage.requires_noise:
            self._save(replace(account, coverage=replace(account.coverage, requires_noise=False)))

    def schedule_warning(self, config: RoundConfig, plan: Plan | None) -> str:
        """Return when a schedule of DP rounds will have spent the budget; empty for other settings.

        Args:
            config: The settings of the run.
            plan: The run's next plan, which is not charged yet. None if there is no model.
        """
        if not schedule.is_private_schedule(config):
            return ""
        account = self.account()
        charged_rounds = sum(segment.rounds for segment in account.segments)
        rounds_left = max(schedule.rounds_per_budget(config) - charged_rounds, 0)
        if plan is not None and plan.privacy is not None:
            # With a fixed noise multiplier, or after rounds with other settings, epsilon can run out first.
            segment = self._segment(plan, plan.privacy)
            limits = self.limits(config)
            rounds_left = bisect.bisect_right(
                range(1, rounds_left + 1),
                limits["epsilon"] * (1 + _EPSILON_RELATIVE_TOLERANCE),
                key=lambda rounds: account.after(segment, plan.round, rounds=rounds).epsilon(limits["delta"]),
            )
        return schedule.describe_end(config, rounds_left)

    def charge_unknown(
        self, rounds: range, *, plan: Plan | None, config: PrivacyConfig | None, dimension: int
    ) -> PrivacyStatement | None:
        """Charge rounds whose records are lost, each in full; return the new privacy statement, if there is one.

        DP may have been turned off since the backup. So only a signed plan or manifest proves that the lost rounds had
        noise.

        Args:
            rounds: The numbers of the lost rounds.
            plan: The plan of the last lost round, if known. Its DP parameters take precedence over ``config``.
            config: The configuration of DP rounds, if there are any.
            dimension: The number of model parameters, or 0 if there is no model.
        """
        if plan is not None and plan.privacy is not None:
            privacy = plan.privacy
            dimension = plan.train.noised_coordinates
        elif config is not None and dimension:
            privacy = self._privacy_of(config, dimension)
        else:
            return None
        account = self._required_account()
        segment = Segment.of(privacy, dimension, signer=self._signer)
        account = account.after(segment, rounds[0], rounds=len(rounds))
        if plan is not None and plan.privacy is not None:
            account = replace(account, coverage=account.coverage.with_noisy_round(plan.round))
        self._save_charged(account, privacy)
        return self.statement(rounds[-1])

    def adopt(self, manifest: Manifest) -> None:
        """Raise the account to the epsilon and the number of DP rounds in a signed manifest, if it states them."""
        metrics = manifest.metrics
        spent = metrics.get("epsilon_spent", metrics.get("epsilon"))
        if spent is None:
            return
        account = self._required_account()
        if account.epsilon(metrics["delta"]) < spent * (1 - _EPSILON_RELATIVE_TOLERANCE):
            # The lost rounds had unknown parameters.
            account = accounting.with_cost(account, spent, metrics["delta"])
        noisy_rounds = round(metrics.get("rounds_with_privacy", 0))
        last_round = noisy_rounds + round(metrics.get("rounds_without_privacy", 0))
        self._save(replace(account, coverage=account.coverage.with_signed_count(noisy_rounds, until=last_round)))

    def _segment(self, plan: Plan, privacy: Privacy) -> Segment:
        return Segment.of(privacy, plan.train.noised_coordinates, signer=self._signer)
