"""A verified plan, and the mode that it selects.

The modules for secure and DP rounds are imported for the first plan that needs them, so that a device in plain rounds
does not hold them in memory.
"""

from __future__ import annotations

from dataclasses import dataclass, field

from fleetfed.device.modes.base import NoPrivacy, NoSecrecy
from fleetfed.device.modes.interface import PrivacyRules, SecrecyRules
from fleetfed.shared.wire.envelope import Digest
from fleetfed.shared.wire.messages import Plan


@dataclass(frozen=True, slots=True)
class SignedPlan:
    """A verified plan.

    Attributes:
        plan: the plan.
        hash: hash of its signed header.
        signer: key of the coordinator that signed it.
        mode: what the plan's mode asks of the device.
    """

    plan: Plan
    hash: Digest
    signer: bytes = b""
    mode: DeviceMode = field(init=False, compare=False, repr=False)

    def __post_init__(self) -> None:
        object.__setattr__(self, "mode", select_mode(self.plan))


@dataclass(frozen=True, slots=True)
class DeviceMode:
    """The mode of one plan: the rules for who can read updates, and for what updates may reveal."""

    secrecy: SecrecyRules
    privacy: PrivacyRules

    def needs_cohort(self, *, has_floor: bool) -> bool:
        """Return whether only the cohort reliably hides an update from the coordinator.

        If so, no update may be all zeros, because it would count toward the cohort without hiding the others.

        Args:
            has_floor: whether the policy has a privacy floor. Without one, a plan's noise may be negligible.
        """
        return self.secrecy.is_masked and (self.privacy.trusts_coordinator or not has_floor)

    def hides_failures(self, *, has_floor: bool) -> bool:
        """Return whether the device must send an update even if its training diverged or changed nothing.

        A model can fail on certain examples only, so a decline would reveal them outside the privacy accounting. In a
        secure round without a privacy floor, the device declines anyway: the cohort is then the only guarantee, and an
        empty update would weaken it.
        """
        return self.privacy.has_noise and (has_floor or not self.secrecy.is_masked)


def select_mode(plan: Plan) -> DeviceMode:
    """Return the mode of a plan."""
    secrecy: SecrecyRules = NoSecrecy(plan)
    privacy: PrivacyRules = NoPrivacy(plan)
    if plan.secure is not None:
        from fleetfed.device.modes.secure import MaskedSecrecy

        secrecy = MaskedSecrecy(plan, plan.secure)
    if plan.privacy is not None:
        from fleetfed.device.modes.private import DifferentialPrivacy

        privacy = DifferentialPrivacy(plan, plan.privacy)
    return DeviceMode(secrecy, privacy)
