"""Write the Grafana dashboards: `python deploy/monitoring/build_dashboards.py`.

The panels are defined here. Do not edit the generated JSON files by hand. They require Grafana 10 or later.
"""

from __future__ import annotations

import json
import re
import sys
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Final

from fleetfed.shared.monitoring.samples import PER_PROCESS_METRIC_PATTERN

DIRECTORY: Final = Path(__file__).resolve().parent / "dashboards"
_SOURCE: Final = {"type": "prometheus", "uid": "${datasource}"}
_SCHEMA: Final = 39
_ROW_WIDTH: Final = 24


@dataclass(frozen=True)
class Panel:
    """One panel.

    Attributes:
        title: A short title.
        queries: The PromQL queries, keyed by legend.
        unit: A Grafana unit name.
        text: The description in the panel's tooltip.
        kind: ``timeseries``, ``stat``, ``bargauge`` or ``table``.
        width: The width, out of 24 columns.
        bad: The threshold for red.
        good: The threshold for green. Colors require both thresholds.
    """

    title: str
    queries: dict[str, str]
    unit: str = "short"
    text: str = ""
    kind: str = "timeseries"
    width: int = 8
    good: float | None = None
    bad: float | None = None


def _stat(title: str, query: str, unit: str = "short", text: str = "", *, width: int = 4, **colors: float) -> Panel:
    return Panel(title, {"": query}, unit, text, "stat", width, **colors)


def _quantile(part: float, histogram: str, *by: str) -> str:
    return f"histogram_quantile({part}, sum by ({', '.join((*by, 'le'))}) (rate({histogram}_bucket[$window])))"


_FAILED = 'sum(increase(fleetfed_updates_rejected_total{failure!="none"}[$window])) or vector(0)'
_MADE = "sum(increase(fleetfed_contributions_total[$window]))"

EXECUTIVE: Final = {
    "Is it working?": [
        _stat("Participation", "fleetfed_participation_ratio", "percentunit",
              "Fraction of the expected devices that contributed to the latest version.", bad=0.7, good=0.9),
        _stat("Accuracy", 'fleetfed_model_accuracy_ratio{data="validation"}', "percentunit",
              "The latest version's accuracy on the validation set."),
        _stat("Validation loss", 'fleetfed_model_loss{data="validation"}', text="Mean loss on the validation set."),
        _stat("Devices ready", 'sum(fleetfed_fleet_devices{state="ready"})', text="Total reported by all gateways."),
        _stat("Model version", "fleetfed_model_version", text="The latest published version."),
        _stat("Rounds to target", "fleetfed_rounds_to_target or fleetfed_rounds_made", "none",
              "Rounds needed to reach the target. Until then, rounds completed so far."),
    ],
    "Learning": [
        Panel("Accuracy or error, and loss", {
            "accuracy, {{data}}": "fleetfed_model_accuracy_ratio",
            "error, {{data}}": "fleetfed_model_error",
            "loss, {{data}}": "fleetfed_model_loss",
        }, text="Validation data is on the coordinator. Holdout and training data is on the devices.", width=12),
        Panel("Rounds in this run", {
            "completed": "fleetfed_rounds_made",
        }, "none", "Versions produced by the current run.", width=12),
    ],
    "Rounds": [
        Panel("Aggregation latency", {
            "median": _quantile(0.5, "fleetfed_aggregation_duration_seconds"),
            "p95": _quantile(0.95, "fleetfed_aggregation_duration_seconds"),
        }, "s", "From the last partial sum to the stored version."),
        Panel("Round duration", {
            "median": _quantile(0.5, "fleetfed_round_duration_seconds"),
            "p95": _quantile(0.95, "fleetfed_round_duration_seconds"),
        }, "s", "From the plan to the version."),
        Panel("Participation", {
            "contributed": "fleetfed_participation_ratio",
        }, "percentunit", "Fraction of the expected devices that contributed to each version."),
        Panel("Failed updates", {
            "rejected": f"({_FAILED}) / (({_FAILED}) + {_MADE})",
        }, "percentunit", "Fraction of updates that gateways rejected.", bad=0.1, good=0.02),
        Panel("Update size", {
            "mean": f"sum(increase(fleetfed_update_bytes_total[$window])) / {_MADE}",
        }, "bytes", "As sent, including the signature. Plain DP rounds do not report sizes."),
        Panel("Staleness", {
            "{{site}}": "fleetfed_site_model_lag_versions",
        }, "none", "How many versions each site is behind.", bad=3, good=1),
    ],
    "Safety and cost": [
        Panel("Privacy budget", {
            "epsilon spent": "fleetfed_privacy_epsilon",
            "budget (0: no DP)": "fleetfed_privacy_epsilon_limit",
        }, text="Upper bound on the epsilon spent by any device. See `fleetfed privacy explain`.", width=8),
        Panel("Anomalies", {
            "quarantined": "fleetfed_quarantined_devices",
            "outliers": "sum(increase(fleetfed_outliers_total[$window]))",
            "invalid keys, senders or values": 'sum(increase(fleetfed_failures_total{failure="poisoning"}[$window]))',
        }, "none", "Quarantined devices, outliers and unauthorized messages."),
        Panel("CPU", {
            "{{role}}": "sum by (role) (rate(process_cpu_seconds_total[$window])"
            " * on (instance) group_left (role) fleetfed_build_info)",
        }, "percentunit", "CPU usage by role. 100% is one core."),
    ],
}  # fmt: skip

ONCALL: Final = {
    "Now": [
        _stat("Waiting for an operator", "fleetfed_problem", "none",
              "`fleetfed round status` shows why.", bad=1, good=0),
        _stat("Consecutive aborts", "fleetfed_consecutive_aborts", "none", bad=3, good=1),
        _stat("Sites offline",
              'count(count by (site) (fleetfed_site_state{state=~"down|unreachable"} == 1)) or vector(0)',
              "none", bad=1, good=0),
        _stat("Services not ready", "count(fleetfed_ready == 0) or vector(0)", "none", "See /readyz.", bad=1, good=0),
        _stat("Devices lost", 'sum(fleetfed_fleet_devices{state="lost"}) or vector(0)', "none", bad=10, good=1),
        _stat("Stale trust", "sum(fleetfed_trust_stale)", "none", "Blocks all rounds there.", bad=1, good=0),
    ],
    "Failure modes": [
        Panel("Failures by mode", {
            "{{failure}}": "sum by (failure) (increase(fleetfed_failures_total[$window]))",
        }, "none", "See the runbooks for each mode.", width=12),
        Panel("Rejected messages by reason", {
            "{{reason}}": "sum by (reason) (increase(fleetfed_rejected_total[$window])) or vector(0)",
        }, "none", "Summed over all roles.", width=12),
        Panel("Declines by reason", {
            "{{reason}}": "sum by (reason) (increase(fleetfed_declined_total[$window])) or vector(0)",
        }, "none", "Devices that declined a round."),
        Panel("Aborted rounds by cause", {
            "{{cause}}": "sum by (cause) (increase(fleetfed_round_aborts_total[$window])) or vector(0)",
        }, "none"),
        Panel("Dropouts", {
            "devices": "increase(fleetfed_dropouts_total[$window])",
        }, "none", "Expected devices that did not answer."),
    ],
    "Fleet": [
        Panel("Devices", {"{{state}}": 'sum by (state) (fleetfed_fleet_devices{site=~"$site"})'}, "none"),
        Panel("Sites", {"{{site}}": 'fleetfed_site_connected{site=~"$site"}'}, "none", "1 while the gateway is ready."),
        Panel("Current round", {
            "expected": "fleetfed_round_expected_devices",
            "answered": "fleetfed_round_answered_devices",
        }, "none"),
    ],
    "Secure aggregation": [
        Panel("Masked sums", {
            "revealed": 'sum(increase(fleetfed_masked_sums_total{result="revealed"}[$window]))',
            "failed": 'sum(increase(fleetfed_masked_sums_total{result="failed"}[$window]))',
        }, "none", "Success rate = revealed / (revealed + failed)."),
        Panel("Commits rejected", {
            "{{reason}}": "sum by (reason) (increase(fleetfed_commits_rejected_total[$window])) or vector(0)",
        }, "none", "Commits whose sums gateways did not reveal."),
        Panel("Privacy budget spent", {
            "spent": "fleetfed_privacy_epsilon / (fleetfed_privacy_epsilon_limit > 0) or vector(0)",
        }, "percentunit", bad=0.9, good=0.5),
    ],
    "Connections and disks": [
        Panel("New connections", {
            "{{instance}} {{side}}": "sum by (instance, side) (increase(fleetfed_connects_total[$window]))",
        }, "none"),
        Panel("Free disk space", {
            "{{instance}}": "fleetfed_disk_free_bytes / fleetfed_disk_size_bytes",
        }, "percentunit", "A full disk stops the service.", bad=0.1, good=0.2),
        Panel("Days until expiry", {
            "{{instance}} {{certificate}}":
                "clamp_max((fleetfed_certificate_expiry_timestamp_seconds - time()) / 86400, 500)",
            "{{instance}} {{metadata}}": "((fleetfed_trust_expiry_timestamp_seconds > 0) - time()) / 86400",
        }, "none", "Certificates and trust metadata. A longer-lived certificate appears as 500.", bad=14, good=60),
    ],
}  # fmt: skip

DEBUG: Final = {
    "Processes": [
        Panel("CPU", {"{{instance}}": "rate(process_cpu_seconds_total[$window])"}, "percentunit"),
        Panel("Memory", {"{{instance}}": "process_resident_memory_bytes"}, "bytes"),
        Panel("Open files", {"{{instance}}": "process_open_fds"}, "none"),
        Panel("Software versions", {
            "{{role}} {{id}} {{version}}": "fleetfed_build_info",
        }, "none", kind="table", width=24),
    ],
    "Traffic": [
        Panel("Network", {
            "{{instance}} {{side}} {{direction}}": "rate(fleetfed_network_bytes_total[$window])",
        }, "Bps", "On MQTT connections, TLS included.", width=12),
        Panel("Queues", {"{{instance}} {{side}}": "fleetfed_queue_bytes"}, "bytes", "Received and not yet handled."),
        Panel("Model patch size", {"bytes": "fleetfed_model_patch_bytes"}, "bytes"),
        Panel("Traffic per site", {
            "{{site}} {{direction}}": "sum by (site, direction) (fleetfed_network_bytes_total"
            ' * on (instance) group_left (site) fleetfed_build_info{role="gateway"})',
        }, "bytes", "Total since the gateway started."),
    ],
    "Devices": [
        Panel("Traffic per device", {
            "{{device}} {{direction}}": "topk(20, sum by (device, direction) (fleetfed_device_network_bytes_total))",
        }, "bytes", "Top 20 totals since each device's state directory was created.", width=12),
        Panel("Rounds per device", {
            "{{device}} {{outcome}}": "topk(20, sum by (device, outcome) (fleetfed_device_rounds_total))",
        }, "none", width=12),
        Panel("CPU per device", {
            "{{device}}": "topk(20, sum by (device) (rate(fleetfed_device_cpu_seconds_total[$window])))",
        }, "percentunit"),
        Panel("Memory per device", {
            "{{device}}": "topk(20, max by (device) (fleetfed_device_resident_memory_bytes))",
        }, "bytes"),
        Panel("Training time", {
            "{{device}}": "topk(20, sum by (device) (fleetfed_device_training_seconds_total))",
        }, "s", "Total since the device process started."),
        Panel("Versions behind", {
            "{{device}}": "topk(20, max by (device) (fleetfed_device_model_lag_versions))",
        }, "none"),
    ],
}  # fmt: skip

DASHBOARDS: Final = {
    "executive": ("FleetFed: the fleet at a glance", "Ten key indicators of training health.", EXECUTIVE),
    "oncall": ("FleetFed: on call", "What is wrong, where, and which runbook to open.", ONCALL),
    "debug": ("FleetFed: debug", "Every process, device and byte.", DEBUG),
}


def build(name: str) -> dict[str, Any]:
    """Return a dashboard in Grafana's JSON model."""
    title, text, rows = DASHBOARDS[name]
    panels: list[dict[str, Any]] = []
    y = 0
    if name == "oncall":
        panels.append(_alerts(len(panels) + 1, y))
        y += 8
    for heading, row in rows.items():
        panels.append(
            {
                "id": len(panels) + 1,
                "type": "row",
                "title": heading,
                "collapsed": False,
                "panels": [],
                "gridPos": {"x": 0, "y": y, "w": _ROW_WIDTH, "h": 1},
            }
        )
        y += 1
        x = height = 0
        for panel in row:
            if x + panel.width > _ROW_WIDTH:
                x, y = 0, y + height
            height = 4 if panel.kind == "stat" else 8
            panels.append(_panel(panel, len(panels) + 1, {"x": x, "y": y, "w": panel.width, "h": height}))
            x += panel.width
        y += height
    return {
        "uid": f"fleetfed-{name}",
        "title": title,
        "description": text,
        "tags": ["fleetfed"],
        "timezone": "browser",
        "schemaVersion": _SCHEMA,
        "version": 1,
        "editable": True,
        "graphTooltip": 1,
        "refresh": "30s",
        "time": {"from": "now-6h", "to": "now"},
        "annotations": {"list": []},
        "links": [
            {"type": "dashboards", "tags": ["fleetfed"], "title": "FleetFed", "asDropdown": True, "keepTime": True}
        ],
        "templating": {"list": _variables()},
        "panels": panels,
    }


def _of_task(query: str) -> str:
    """Limit a query's metrics to the selected task, except those that describe the whole process."""

    def select(found: re.Match[str]) -> str:
        name, brace = found.groups()
        return found[0] if PER_PROCESS_METRIC_PATTERN.match(name) else f'{name}{{task="$task"{"," if brace else "}"}'

    return re.sub(r"(fleetfed_\w+)(\{)?", select, query)


def _variables() -> list[dict[str, Any]]:
    sites = "label_values(fleetfed_site_connected, site)"
    return [
        {"name": "datasource", "label": "Prometheus", "type": "datasource", "query": "prometheus", "current": {}},
        {
            "name": "window",
            "label": "Window",
            "type": "interval",
            "query": "1m,5m,15m,1h,6h,1d",
            "current": {"text": "15m", "value": "15m"},
        },
        {"name": "task", "label": "Task", "description": "Empty for the default task.", "type": "textbox", "query": ""},
        {
            "name": "site",
            "label": "Site",
            "type": "query",
            "datasource": _SOURCE,
            "query": {"query": sites, "refId": "sites"},
            "refresh": 2,
            "includeAll": True,
            "multi": True,
            "allValue": ".*",
            "current": {"text": "All", "value": "$__all"},
        },
    ]


def _alerts(id: int, y: int) -> dict[str, Any]:
    return {
        "id": id,
        "type": "alertlist",
        "title": "Alerts",
        "description": "Active alerts. Each links to its runbook.",
        "datasource": _SOURCE,
        "gridPos": {"x": 0, "y": y, "w": _ROW_WIDTH, "h": 8},
        "options": {
            "viewMode": "list",
            "groupMode": "default",
            "maxItems": 50,
            "sortOrder": 3,
            "alertName": "Fleetfed",
            "stateFilter": {"firing": True, "pending": True, "noData": False, "normal": False, "error": True},
        },
    }


def _panel(panel: Panel, id: int, place: dict[str, int]) -> dict[str, Any]:
    table = panel.kind == "table"
    defaults: dict[str, Any] = {"unit": panel.unit}
    if panel.unit != "short":
        defaults["min"] = 0
    if panel.good is not None and panel.bad is not None:
        defaults["thresholds"] = {"mode": "absolute", "steps": _steps(panel.good, panel.bad)}
        defaults["color"] = {"mode": "thresholds" if panel.kind == "stat" else "palette-classic"}
    return {
        "id": id,
        "type": panel.kind,
        "title": panel.title,
        "description": panel.text,
        "datasource": _SOURCE,
        "gridPos": place,
        "fieldConfig": {"defaults": defaults, "overrides": []},
        "options": _OPTIONS[panel.kind],
        "targets": [
            {
                "refId": chr(ord("A") + number),
                "datasource": _SOURCE,
                "expr": _of_task(query),
                "legendFormat": legend,
                "range": not table and panel.kind != "stat",
                "instant": table or panel.kind == "stat",
                **({"format": "table"} if table else {}),
            }
            for number, (legend, query) in enumerate(panel.queries.items())
        ],
    }


_OPTIONS: Final[dict[str, dict[str, Any]]] = {
    "timeseries": {
        "legend": {"displayMode": "list", "placement": "bottom", "showLegend": True},
        "tooltip": {"mode": "multi", "sort": "desc"},
    },
    "stat": {
        "reduceOptions": {"calcs": ["lastNotNull"], "fields": "", "values": False},
        "colorMode": "value",
        "graphMode": "none",
        "textMode": "auto",
    },
    "table": {"showHeader": True},
}


def _steps(good: float, bad: float) -> list[dict[str, Any]]:
    """Return the color steps in ascending order. The end nearer to ``bad`` is red."""
    if bad > good:
        return [
            {"color": "green", "value": None},
            *([{"color": "yellow", "value": good}] if good > 0 else []),
            {"color": "red", "value": bad},
        ]
    return [{"color": "red", "value": None}, {"color": "yellow", "value": bad}, {"color": "green", "value": good}]


def main() -> int:
    """Write all dashboards."""
    DIRECTORY.mkdir(exist_ok=True)
    for name in DASHBOARDS:
        (DIRECTORY / f"{name}.json").write_text(json.dumps(build(name), indent=2) + "\n")
    return 0


if __name__ == "__main__":
    sys.exit(main())
