"""Build and change plans from one list of keywords, which may name the fields of the purpose too."""

from __future__ import annotations

from dataclasses import fields, replace
from typing import Any

from fleetfed.shared.wire.messages import Plan, TrainPurpose

_OWN = {each.name for each in fields(Plan)}


def flat_plan(**given: Any) -> Plan:
    """Return a training plan, unless a ``purpose`` is given."""
    own, others = _split(given)
    return Plan(**own) if "purpose" in own else Plan(purpose=TrainPurpose(**others), **own)


def changed_plan(plan: Plan, **changes: Any) -> Plan:
    """Return a plan with these changes."""
    own, others = _split(changes)
    return replace(replace(plan, purpose=replace(plan.purpose, **others)), **own)


def _split(given: dict[str, Any]) -> tuple[dict[str, Any], dict[str, Any]]:
    return {k: v for k, v in given.items() if k in _OWN}, {k: v for k, v in given.items() if k not in _OWN}
