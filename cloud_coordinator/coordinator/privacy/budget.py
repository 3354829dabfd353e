"""Store the privacy account and the noise state of differentially private rounds.

The transaction that opens a round stores the account with that round in it. An aborted round stays in the account,
because devices have charged it to their own. The transaction that stores a version stores the name of the noise state,
an object as secret as the devices' data.
"""

from __future__ import annotations

import asyncio
from dataclasses import replace
from functools import lru_cache
from typing import Final

from fleetfed.cloud_coordinator.coordinator.config import RoundConfig
from fleetfed.cloud_coordinator.coordinator.privacy import accounting
from fleetfed.cloud_coordinator.coordinator.privacy.accounting import Account, Segment
from fleetfed.cloud_coordinator.coordinator.privacy.config import PrivacyConfig, privacy_of, quantization_of
from fleetfed.cloud_coordinator.coordinator.privacy.matrix import MatrixState
from fleetfed.cloud_coordinator.coordinator.privacy.noising import Noise, PrivateSums
from fleetfed.cloud_coordinator.coordinator.storage.store import NOISE, CoordinatorStore
from fleetfed.cloud_coordinator.coordinator.training.clips import ClipState
from fleetfed.cloud_coordinator.coordinator.training.sketch import choose_slots
from fleetfed.shared.aggregate.meta import PRIVATE_WORDS
from fleetfed.shared.aggregate.robust import Robust
from fleetfed.shared.control.replies import PrivacyStatement
from fleetfed.shared.errors import CorruptStateError, FleetFedError
from fleetfed.shared.model.card import ModelCard
from fleetfed.shared.privacy.mechanism import coordinator_sigma
from fleetfed.shared.secure.box import SealSecret
from fleetfed.shared.secure.kdf import Label, derive
from fleetfed.shared.system.blobstore import BlobStore
from fleetfed.shared.system.files import add_checksum, strip_checksum
from fleetfed.shared.wire import codec
from fleetfed.shared.wire.analytics import AnalyticsQuery
from fleetfed.shared.wire.messages import Plan
from fleetfed.shared.wire.privacy import Mechanism, Privacy

ACCOUNT: Final = "privacy"
"""Name of the stored document with the `Account`."""
_NOISE_LOST: Final = "noise_lost"
_SLACK: Final = 1e-6
"""Relative tolerance for rounding errors in the comparison with the budget."""


class PrivacyBudgetError(FleetFedError):
    """One more round would exceed the privacy budget. The message gives the fix."""


class PrivacyBudget:
    """The privacy account and noise state of one coordinator.

    Args:
        store, blobs: The database and the store of large objects.
        signer: Id of the key that signs plans.
    """

    def __init__(self, store: CoordinatorStore, blobs: BlobStore, *, signer: bytes) -> None:
        self._store = store
        self._blobs = blobs
        self._signer = signer
        # Calibrating the noise is slow, and a plan needs it for the model and for its sketch.
        self._privacy_of = lru_cache(maxsize=2)(privacy_of)
        self._old: bytes | None = None

    @staticmethod
    async def prepare(*config: RoundConfig) -> None:
        """Import the accounting library in a thread, if any of these settings needs it."""
        if any(each.privacy is not None for each in config):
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
        """
        stored = self._store.document(ACCOUNT)
        if stored is None:
            return Account()
        # One changed bit could make the account understate the spending.
        content = strip_checksum(stored)
        if content is None:
            raise CorruptStateError("the stored privacy accounting state is corrupt")
        return codec.decode(Account, content, limit=len(content))

    def _save(self, account: Account) -> None:
        self._store.put_document(ACCOUNT, add_checksum(codec.encode(account)))

    def make_private(self, plan: Plan, rounds: RoundConfig, clips: ClipState, card: ModelCard) -> Plan:
        """Add the noise, its grid and the sketch to the plan of a DP round.

        Raises:
            ConfigError: No noise multiplier meets the budget, or dp-accounting is not installed.
            PrivacyBudgetError: One more round would exceed it.
        """
        config = rounds.privacy
        assert config is not None
        # The noise would be larger than the statistics of layers, which would also use up the norm of a delta. Of
        # an analytics query, the budget covers only the counts.
        analytics = None if plan.counts is None else AnalyticsQuery(counts=plan.counts)
        plan = replace(plan, training=replace(plan.training, live_statistics=False), analytics=analytics)
        # The clips are not used here: they depend on reports of the devices that the privacy budget does not cover.
        norm = (clips.norm if config.quantile else 0.0) or config.clip
        plan = self._with_noise(plan, config, norm)
        if budget := rounds.update_budget(card.parameters):
            # The lanes still hold a full cohort, because an overflow would reveal a fact about the sum without noise.
            lane_bits = plan.quantization.lane_bits
            sketch = choose_slots(card, budget=budget, lane_bits=lane_bits, meta_words=PRIVATE_WORDS, live=False)
            plan = self._with_noise(replace(plan, sketch=sketch), config, norm)
        assert plan.privacy is not None
        self._check(plan, plan.privacy, config.epsilon)
        return plan

    def _with_noise(self, plan: Plan, config: PrivacyConfig, norm: float) -> Plan:
        privacy = self._privacy_of(config, plan.noised_coordinates)
        quantization = quantization_of(
            config,
            privacy,
            dimension=plan.noised_coordinates,
            tensors=len(plan.quantization.clips),
            cohort_cap=plan.quorum.cohort_cap,
            norm=norm,
            counts=plan.counts is not None,
        )
        return replace(plan, privacy=privacy, quantization=quantization)

    def _check(self, plan: Plan, privacy: Privacy, limit: float) -> None:
        if privacy.mechanism is Mechanism.MATRIX and self._store.document(_NOISE_LOST):
            raise PrivacyBudgetError(
                "the matrix mechanism cannot continue, because its noise state was lost. Set "
                "rounds.privacy.mechanism = 'central'."
            )
        now = self.account()
        then = now.after(self._segment(plan, privacy), plan.round)
        cost = then.epsilon(privacy.delta)
        if cost > limit * (1 + _SLACK):
            raise PrivacyBudgetError(
                f"the privacy budget is spent. The rounds so far cost epsilon {now.epsilon(privacy.delta):.4g} at "
                f"delta {privacy.delta:g}. One more round would bring the total to {cost:.4g}, above the limit of "
                f"{limit:g}. Stop training, or accept a weaker guarantee and raise rounds.privacy.epsilon."
            )

    def spend(self, plan: Plan, privacy: Privacy) -> PrivacyStatement:
        """Add a DP round that is being opened to the account; return the new privacy statement."""
        after = self.account().after(self._segment(plan, privacy), plan.round)
        self._save(after)
        return accounting.statement(privacy, after, number=plan.round)

    def charge_unknown(
        self, rounds: range, *, plan: Plan | None, config: PrivacyConfig | None, dimension: int
    ) -> PrivacyStatement | None:
        """Charge rounds whose records are lost, each in full; return the new privacy statement, if there is one.

        Args:
            rounds: Their numbers.
            plan: The plan of the last of them, if it is known. Its parameters take precedence over those of ``config``.
            config: The configuration of DP rounds, if there are any.
            dimension: The number of model parameters, or 0 if there is no model.
        """
        if plan is not None and plan.privacy is not None:
            privacy, dimension = plan.privacy, plan.noised_coordinates
        elif config is not None and dimension:
            privacy = self._privacy_of(config, dimension)
        else:
            return None
        account, segment = self.account(), Segment.of(privacy, dimension, signer=self._signer)
        for number in rounds:
            account = account.after(segment, number)
        self._save(account)
        if privacy.mechanism is Mechanism.MATRIX:
            self.lose_noise()
        return accounting.statement(privacy, account, number=rounds[-1])

    def charge_at_least(self, epsilon: float, delta: float) -> None:
        """Add the cost that a signed manifest states, if the account has less: lost rounds had unknown parameters."""
        account = self.account()
        if account.epsilon(delta) < epsilon * (1 - _SLACK):
            self._save(Account(segments=(*account.segments, accounting.costing(epsilon, delta))))

    def lose_noise(self) -> None:
        """Record that the state of correlated noise is lost or outdated, which ends rounds with `Mechanism.MATRIX`."""
        self._store.delete_document(NOISE)
        self._store.put_document(_NOISE_LOST, b"1")

    def sums(self, plan: Plan, plan_hash: bytes, secret: SealSecret | None, config: RoundConfig) -> PrivateSums:
        """Return the sums of an open DP round, whose noise is drawn from the round's secret.

        Raises:
            StorageError: The noise state is missing or corrupt.
        """
        assert plan.privacy is not None
        assert config.privacy is not None
        assert secret is not None
        # A robust rule combines the sums of buckets, which have no noise but that of the devices.
        assert config.robust is Robust.NONE or coordinator_sigma(plan.privacy)[0] == 0
        state = None
        if plan.privacy.mechanism is Mechanism.MATRIX:
            name = self._store.document(NOISE)
            state = None if name is None else MatrixState.decode(self._blobs.get(name))
        noise = Noise(
            key=derive(secret.encode(), Label.NOISE, b"coordinator" + plan_hash),
            round=plan.round,
            state=state,
            # Devices enforce no minimum separation from rounds that another key planned, so noise of those rounds must
            # not be canceled in these.
            mechanism=f"{self._segment(plan, plan.privacy).name} {self._signer.hex()}",
        )
        return PrivateSums(config.privacy, noise)

    def _segment(self, plan: Plan, privacy: Privacy) -> Segment:
        return Segment.of(privacy, plan.noised_coordinates, signer=self._signer)

    def keep(self, state: bytes | None) -> None:
        """Store the name of the object with the next noise state, in the transaction that stores the version."""
        if state is not None:
            before = self._store.document(NOISE)
            self._store.put_document(NOISE, state)
            self._old = before if before != state else None

    def forget(self) -> None:
        """Delete the noise state that was replaced; call it after the transaction that replaced it."""
        if self._old is not None:
            self._blobs.remove(self._old)
            self._old = None
