"""Decide when a new calibration replaces the one in use. This module does no I/O.

A calibration consists of the entries ``anomaly`` and ``machines`` of ``model.json``. Each release renews it. Between
releases it changes only about once a week, because applications see every change as a new release.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, Final

from fleetfed.shared.model.series import MIN_NORMAL_WINDOWS

Entry = Mapping[str, Any]

ENTRY_KEYS: Final = ("anomaly", "machines")
CALIBRATION_RENEWAL_AGE_SECONDS: Final = 7 * 86_400
_WINDOW_COUNT_GROWTH_FACTOR_TO_RENEW: Final = 2
_MIN_EXAMPLES_FOR_FINAL_THRESHOLD: Final = 100
"""With this many held-out examples, a threshold is not recomputed until the next version. This does not apply to
per-machine thresholds."""


def is_ready(machine: Entry | None) -> bool:
    """Return whether enough is known about a machine to raise alarms or to name faults."""
    return bool(
        machine and (machine.get("anomaly") or machine.get("statistics")) and machine["windows"] >= MIN_NORMAL_WINDOWS
    )


def windows_to_renew(machine: Entry) -> int:
    """Return how many normal windows a machine needs to be calibrated again without a new release or label."""
    needs_windows = "anomaly" in machine or "statistics" in machine
    if machine.get("is_inherited") or (needs_windows and not is_ready(machine)):
        return MIN_NORMAL_WINDOWS
    return int(_WINDOW_COUNT_GROWTH_FACTOR_TO_RENEW * machine["windows"] + 1)


def is_provisional(about: Entry, margin: float) -> bool:
    """Return whether a release should be calibrated again later. New machines and labels can come at any time."""
    if "machines" in about:
        return True
    anomaly = about.get("anomaly")
    if not anomaly or anomaly.get("margin") != margin:
        return "anomaly" in about
    return bool(anomaly["examples"] < _MIN_EXAMPLES_FOR_FINAL_THRESHOLD)


def for_new_version(old: Entry, new: Entry) -> dict[str, Any]:
    """Return the calibration of a new version. A machine without enough normal readings keeps its old one.

    Otherwise, scoring would stop once a labeled fault outlasts the retention period of the normal readings.
    """
    if "machines" not in new or "machines" not in old:
        return dict(new)
    chosen = {}
    for name, after in new["machines"].items():
        before = old["machines"].get(name)
        if is_ready(before) and _is_same_machine(before, after) and not is_ready(after):
            after = {**before, "is_inherited": True}
        chosen[name] = after
    return _with_machines(new, chosen)


def after_failure(old: Entry, empty: Entry) -> dict[str, Any]:
    """Return the calibration of a new version if the readings could not be read. Each machine keeps its old one."""
    if "machines" not in empty or "machines" not in old:
        return dict(empty)
    return _with_machines(empty, {name: {**entry, "is_inherited": True} for name, entry in old["machines"].items()})


def for_same_version(old: Entry, new: Entry) -> dict[str, Any] | None:
    """Return a new calibration for the version in use; None if the new one is not clearly better."""
    if "machines" not in new:
        is_better = "machines" in old or _is_better_threshold(old.get("anomaly"), new.get("anomaly"))
        return dict(new) if is_better else None
    old_machines = old.get("machines", {})
    chosen = {}
    for name, machine in new["machines"].items():
        chosen[name] = machine if _is_better_machine(old_machines.get(name), machine) else old_machines[name]
    if chosen == old.get("machines"):
        return None
    return _with_machines(new, chosen)


def _is_better_threshold(old: Entry | None, new: Entry | None) -> bool:
    if new is None or old is None:
        return new is not None
    has_more = new["examples"] >= min(2 * old["examples"], _MIN_EXAMPLES_FOR_FINAL_THRESHOLD) > old["examples"]
    return bool(has_more or old.get("margin") != new["margin"])


def _is_same_machine(old: Entry, new: Entry) -> bool:
    return bool(old.get("serial", 0) == new.get("serial", 0))


def _is_better_machine(old: Entry | None, new: Entry) -> bool:
    if old is None or not _is_same_machine(old, new):
        return True
    if is_ready(old) != is_ready(new):
        return not is_ready(old)
    if is_ready(old) and "anomaly" in old and old["anomaly"]["margin"] != new["anomaly"]["margin"]:
        return True
    has_more = new["windows"] > _WINDOW_COUNT_GROWTH_FACTOR_TO_RENEW * old["windows"]
    is_outdated = abs(new.get("time", 0) - old.get("time", 0)) >= CALIBRATION_RENEWAL_AGE_SECONDS
    is_repaired = not set(old.get("dead", ())) <= set(new.get("dead", ()))
    return bool(
        has_more or is_outdated or is_repaired or old.get("is_inherited") or new["last_label"] != old["last_label"]
    )


def _with_machines(calibration: Entry, machines: dict[str, Any]) -> dict[str, Any]:
    """Add the machines. If the only machine is unnamed, its threshold is also the device's."""
    result = {**calibration, "machines": machines}
    if "anomaly" in result:
        result["anomaly"] = machines.get("", {}).get("anomaly")
    return result
