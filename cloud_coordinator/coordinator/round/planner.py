"""Prepare the plan of the next round from its purpose, its mode, the fleet and the policy."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from itertools import islice
from typing import Final

from fleetfed.cloud_coordinator.coordinator.context import Context
from fleetfed.cloud_coordinator.coordinator.machine.events import MeasurementRequested
from fleetfed.cloud_coordinator.coordinator.machine.state_machine import CoordinatorMachine
from fleetfed.cloud_coordinator.coordinator.members.fleet import KnownFleet
from fleetfed.cloud_coordinator.coordinator.modes.select import Modes
from fleetfed.cloud_coordinator.coordinator.privacy.budget import PrivacyBudgetError
from fleetfed.cloud_coordinator.coordinator.round.observer import Observer
from fleetfed.cloud_coordinator.coordinator.round.purpose import PurposeHandler
from fleetfed.cloud_coordinator.coordinator.settings.rounds import RoundConfig
from fleetfed.cloud_coordinator.coordinator.training.noise import EligibleFleet
from fleetfed.cloud_coordinator.coordinator.training.plan import make_plan
from fleetfed.shared.clock import Milliseconds
from fleetfed.shared.errors import RejectReason, RemoteProtocolError
from fleetfed.shared.secure.box import SealSecret
from fleetfed.shared.secure.kdf import KEY_BYTES
from fleetfed.shared.trust.signer import SignedMessage
from fleetfed.shared.wire import limits
from fleetfed.shared.wire.devices import DeviceSummary
from fleetfed.shared.wire.envelope import MessageKind
from fleetfed.shared.wire.messages import Plan
from fleetfed.shared.wire.quarantine import encode_quarantine, quarantine_digest

_MAX_SELECTION_DRAWS: Final = 100
"""At most this many plans are signed in search of one that selects enough devices."""


@dataclass(frozen=True, slots=True)
class Draft:
    """An unsigned plan, the secret of its round, and the devices that it excludes."""

    plan: Plan
    secret: SealSecret
    left_out: frozenset[str]


@dataclass(kw_only=True, eq=False)
class RoundPlanner:
    """Builds, checks and signs plans. It stores nothing."""

    context: Context
    machine: CoordinatorMachine
    fleet: KnownFleet
    modes: Modes
    purposes: Mapping[str, PurposeHandler]
    observers: Sequence[Observer]

    def check_privacy_is_kept(self, config: RoundConfig, *, turns_off: bool = False) -> None:
        """Reject settings without DP after a private run, unless an operator turns DP off now or already has.

        Raises:
            PrivacyBudgetError: The settings would end DP without an explicit request.
            TooOldError: A newer version has written the privacy account.
        """
        # Check both the account and the run's settings. A restore or a downgrade can replace the settings, and the
        # account is not charged until the first round opens.
        was_private = self.modes.budget.account().coverage.requires_noise or self.machine.run.config.privacy is not None
        if was_private and config.privacy is None and not turns_off:
            raise PrivacyBudgetError(
                "the last run had differential privacy, but these settings have none. After a round without noise, no "
                "epsilon covers the model. Repeat the last run's `privacy` settings, or turn DP off with "
                "`fleetfed round start --set privacy=none` (in Python, privacy=False)."
            )

    def draft(
        self, config: RoundConfig, request: MeasurementRequested | None, *, number: int, now: Milliseconds
    ) -> Draft:
        """Return a plan that the fleet's policy allows. Without a ``request``, it is for a training round.

        Raises:
            RemoteProtocolError: `BELOW_POLICY`, `STALE_TRUST` or `WRONG_SHAPE`.
            ConfigError: The settings do not fit the model, or their differential privacy is not achievable.
            PrivacyBudgetError: The privacy budget does not cover the round.
        """
        verifier = self.context.verifier
        randomness = self.context.randomness
        secret = SealSecret.from_bytes(randomness(KEY_BYTES))
        # The plan's list has a limited length. The first observers have priority.
        excluded = dict.fromkeys(device for observer in self.observers for device in observer.left_out(config))
        left_out = frozenset(islice(excluded, limits.MAX_QUARANTINED_DEVICES))
        listed, unlisted = self.fleet.available(1000 * config.deadline, now)
        try:
            plan = make_plan(
                config,
                self.purposes[request.subject.kind if request else "train"].purpose(config, request),
                number=number,
                tiers=self.machine.fleet.tiers,
                devices=len(listed) + unlisted,
                now=now,
                nonce=randomness(16),
                policy=verifier.policy.version,
                quarantine=quarantine_digest(encode_quarantine(left_out)),
            )
            plan = self.modes.protect(plan, config, secret, self._eligible(config, listed, unlisted))
        except ValueError as error:
            raise RemoteProtocolError(RejectReason.WRONG_SHAPE, str(error)) from error
        verifier.check_plan(plan, now=now)
        return Draft(plan, secret, left_out)

    def fleet_size_warnings(self, config: RoundConfig, now: Milliseconds) -> tuple[str, ...]:
        """Return a warning if the fleet is too small to train the latest version with the DP of these settings."""
        versions = self.modes.versions
        if versions.latest is None:
            return ()
        listed, unlisted = self.fleet.available(1000 * config.deadline, now)
        fleet = self._eligible(config, listed, unlisted)
        # No round opens before `start_when` devices are ready, so assume at least that many.
        fleet = EligibleFleet(devices=max(fleet.devices, config.start_when), sites=fleet.sites)
        return self.modes.budget.fleet_size_warnings(config, versions.card(versions.latest), fleet)

    def _eligible(self, config: RoundConfig, listed: Sequence[DeviceSummary], unlisted: int) -> EligibleFleet:
        """Count the available devices with the selected labels. Unlisted devices may have any labels and sites."""
        labels = config.selection.labels.items()
        device_sites = [device.site for device in listed if labels <= device.labels.items()]
        sites = len(set(device_sites))
        if unlisted:
            sites = max(sites, len(self.machine.fleet.gateways))
        return EligibleFleet(devices=len(device_sites) + unlisted, sites=sites)

    def sign(self, draft: Draft, now: Milliseconds) -> SignedMessage | None:
        """Sign a plan that selects enough devices for a version; return None after `_MAX_SELECTION_DRAWS` draws.

        A plan's hash determines which devices it selects, and every signature changes the hash. So all tiers agree on
        the selection without a list of devices, and every device is equally likely to be selected.
        """
        plan = draft.plan
        expected_responses = self.fleet.expected_responses
        left_out = draft.left_out
        for _ in range(_MAX_SELECTION_DRAWS if plan.eligibility.fraction < 1 else 1):
            message = self.context.signer.sign(MessageKind.PLAN, plan, now=now, round=plan.round)
            if expected_responses(plan, message.header.hash, left_out) >= plan.quorum.minimum:
                return message
        return None
