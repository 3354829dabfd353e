"""Select the rules of a round by its plan's mode."""

from __future__ import annotations

from fleetfed.gateway.modes.base import ModeRules
from fleetfed.gateway.modes.plain import PlainRules
from fleetfed.gateway.modes.secure import MaskedRules
from fleetfed.shared.aggregate.accumulator import Ring
from fleetfed.shared.wire.messages import Plan


def select_rules(plan: Plan, ring: Ring) -> ModeRules:
    """Return the rules of a plan's mode.

    Args:
        plan: the signed plan.
        ring: the plan's arithmetic, from `derive_scheme`.

    Raises:
        RemoteProtocolError: `WRONG_SHAPE`: the plan requires an unsupported feature.
    """
    return PlainRules(plan, ring) if plan.secure is None else MaskedRules(plan, plan.secure, ring)
