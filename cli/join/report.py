"""Print the outcome of each service, as text or JSON."""

from __future__ import annotations

import argparse
import sys

from fleetfed.cli.join.outcome import Check, Outcome
from fleetfed.cli.join.services import LocalService
from fleetfed.shared.system import console

ServiceOutcomes = dict[LocalService, Outcome]


def report(options: argparse.Namespace, outcomes: ServiceOutcomes, note: str = "", *, changed: bool = True) -> int:
    """Print the outcomes; return the exit code. ``note`` appears only in text, and ``changed`` only in JSON."""
    rows = []
    lines = []
    warnings = []
    if note:
        lines.append(note)
    for service, outcome in outcomes.items():
        record = service.record()
        name = record.id if record else ""
        title = name if name == service.name else f"{service.name} {name}"
        is_only_running = options.alive and not outcome.failure
        lines.append(f"{title}: {'running' if is_only_running else _describe(service, outcome)}")
        if outcome.warning:
            warnings.append(f"warning: {title}: {outcome.warning}")
        row: dict[str, object] = {"service": service.name, "id": name, "directory": str(service.directory)}
        if record and record.name:
            row["name"] = record.name
        row["problem"] = outcome.failure or outcome.problem_of(Check.HEALTH)
        row["warning"] = outcome.warning
        row["checks"] = outcome.checks
        rows.append(row)
    if options.json:
        print(console.to_json({"changed": changed, "services": rows}))
    else:
        console.print_lines(*lines)
        console.print_lines(*warnings, file=sys.stderr)
    return int(any(outcome.failure for outcome in outcomes.values()))


def _describe(service: LocalService, outcome: Outcome) -> str:
    if problem := outcome.problem_of(Check.PROCESS, Check.CONNECTION):
        return problem
    if outcome.failure:
        return outcome.failed_job
    if problem := outcome.problem_of(Check.HEALTH):
        if Check.CONNECTION in outcome.checks:
            return f"connected, but {problem}"
        return problem
    if Check.CONNECTION in outcome.checks:
        return "connected"
    if Check.HEALTH not in outcome.checks:
        if service.control is not None:
            return "installed"
        return f"installed in {service.directory}. Add --run to start it. If it is running, restart it to apply changes"
    if service.name != "device":
        return "connected"
    if outcome.note:
        return "connected, but not ready to train"
    return "connected and ready to train"
