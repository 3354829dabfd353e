"""Explain to operators why rounds were aborted or cannot open, and what they can do. Pure.

Gateways count the reasons; unknown ones were replaced before (`RoundRecord.report`).
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import Final

from fleetfed.shared.control.replies import RoundRow
from fleetfed.shared.errors import RejectReason, RemoteProtocolError
from fleetfed.shared.trust.policy import BelowPolicyError
from fleetfed.shared.wire.messages import DeclineReason, Outcome, Plan

RUINED: Final = "the sum ruined the version"
"""The start of the reason of a round whose version was discarded."""
_PAUSE_AFTER: Final = 10
"""Number of rounds in a row that are aborted for lasting reasons before rounds pause."""

_LASTING: Final = frozenset(
    {
        DeclineReason.LABELS,
        DeclineReason.POLICY,
        DeclineReason.TOO_OLD,
        DeclineReason.PRIVACY_BUDGET,
        DeclineReason.CANNOT_ANSWER,
    }
)
"""Lasting reasons, for which the same devices decline the next round as well."""
_SHORTAGES: Final = {
    RejectReason.BELOW_MINIMUM: "a site had fewer updates than minimum_cohort",
    RejectReason.BELOW_OWNERS: "a site had updates from fewer owners than minimum_owners",
}
"""Reasons to leave out a whole site, with the setting behind each."""


def explain(row: RoundRow) -> str:
    """Return why a round has no version, with every reason and its count."""
    reason = row.reason.removeprefix(f"{RejectReason.BELOW_MINIMUM}: ")
    shortages = (words for label, words in _SHORTAGES.items() if label in row.excluded)
    return "; ".join([reason or "no reason given", *absences(row), *shortages])


def absences(row: RoundRow) -> list[str]:
    """Return why devices are missing in a round, with every reason and its count."""
    kinds = {
        "declined": row.declined,
        "rejected by gateways": row.rejected,
        "left out": row.excluded,
        "sums failed": row.failed_reveals,
    }
    parts = [f"{sum(counts.values())} {words}: {tally(counts)}" for words, counts in kinds.items() if counts]
    if silent := silent_devices(row):
        parts.append(f"{silent} did not answer")
    return parts


def tally(counts: Mapping[str, int]) -> str:
    """Return reasons with their counts, the most frequent first."""
    ordered = sorted(counts.items(), key=lambda item: (-item[1], item[0]))
    return ", ".join(f"{reason} ({count})" for reason, count in ordered)


def silent_devices(row: RoundRow) -> int:
    """Return how many of the expected devices did not answer; 0 if the round was cut short."""
    if row.outcome == Outcome.ABORTED and not row.reason.startswith(RejectReason.BELOW_MINIMUM):
        return 0
    return max(0, row.expected - answered_devices(row))


def answered_devices(row: RoundRow) -> int:
    """Return how many devices answered a round."""
    not_counted = sum(row.declined.values()) + sum(row.rejected.values()) + sum(row.excluded.values())
    return (row.committed or 0) + not_counted


def remedy(row: RoundRow, labels: Mapping[str, str]) -> str:
    """Return what an operator can do about the most frequent reason to decline, or about devices that are silent.

    Args:
        row: The aborted round.
        labels: The labels that its plan required.
    """
    declined = row.declined
    if not declined:
        # They are silent or rejected, or have become not ready during the round.
        named = "`fleetfed fleet devices` lists these devices first"
        if silent_devices(row) or RejectReason.LATE in row.rejected:
            return f"{named}; if they need more time, raise the deadline"
        return named if row.rejected else ""
    reason = max(declined, key=lambda each: (declined[each], each))
    if reason == DeclineReason.LABELS and labels:
        wanted = " ".join(f"--label {name}={value}" for name, value in sorted(labels.items()))
        return f"the plan selects devices by label, and `fleetfed fleet devices {wanted}` lists those that match"
    if reason == DeclineReason.CANNOT_ANSWER:
        return (
            "these devices lack the features, the held-out examples, the trainer method or the time that the plan "
            "needs; `fleetfed-device status` on a device shows which"
        )
    if reason == DeclineReason.PRIVACY_BUDGET:
        return "these devices have spent their privacy budget (see `fleetfed privacy explain`)"
    return f"`fleetfed fleet devices --reason {reason}` lists these devices"


def lasting_failure(history: Iterable[RoundRow], *, failures: int) -> str:
    """Return why rounds pause, if every device declined all the last ones for lasting reasons; else nothing.

    Args:
        history: The last rounds, oldest first.
        failures: The number of rounds without a version since an operator started or resumed them.
    """
    last = list(history)[-_PAUSE_AFTER:]
    if failures < _PAUSE_AFTER or not all(_is_declined_for_good(row) for row in last):
        return ""
    return f"{failures} rounds in a row were aborted: {explain(last[-1])}"


def _is_declined_for_good(row: RoundRow) -> bool:
    others = row.committed or row.excluded or row.rejected or silent_devices(row)
    return row.outcome == Outcome.ABORTED and bool(row.declined) and row.declined.keys() <= _LASTING and not others


def too_few_selected(plan: Plan) -> str:
    """Return the message for an operator whose plan would invite too few devices."""
    fewest = plan.fewest_per_site
    if plan.eligibility.fraction >= 1:
        cohort = f" at sites with a cohort of {fewest}" if fewest > 1 else ""
        needed = max(fewest, plan.quorum.minimum)
        return f"devices: a version needs {needed} available ones{cohort}. See `fleetfed fleet devices`"
    sites = f", at sites with at least {fewest} each" if fewest > 1 else ""
    return (
        f"fraction = {plan.eligibility.fraction:g} selects too few of the ready devices. A version needs "
        f"{plan.quorum.minimum}{sites}. Start the rounds with a larger --fraction, or wait for more devices"
    )


def why_no_plan(error: RemoteProtocolError) -> str:
    """Return why no plan can be made, and what an operator can do."""
    match error.reason:
        case RejectReason.BELOW_POLICY:
            arguments = f" {error.setting}" if isinstance(error, BelowPolicyError) else ""
            return (
                f"the settings violate the fleet's pinned policy, so every device would decline the plan: "
                f"{error.detail}. Change the settings, or have the owners run `fleetfed keys policy set{arguments}`"
            )
        case RejectReason.STALE_TRUST:
            return f"the trust metadata has expired ({error.detail}). Sign and publish it again"
        case RejectReason.UNKNOWN_VERSION:
            return f"the round cannot be planned: {error.detail}, or have the owners turn that feature off"
        case _:
            return f"the round cannot be planned: {error.detail}. Change cohort_cap or the bits in [clips]"
