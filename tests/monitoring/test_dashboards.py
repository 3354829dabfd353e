"""Covers the Grafana dashboards: they are generated, ask for series that exist, and show data of a real Prometheus."""

from __future__ import annotations

import importlib.util
import json
import re
import signal
import subprocess
import sys
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any, Final

import pytest
import yaml
from fleetfed_testing.prometheus import Prometheus
from fleetfed_testing.waiting import PATIENCE, wait_until
from grafana_foundation_sdk.cog import plugins
from grafana_foundation_sdk.cog.encoder import JSONEncoder
from grafana_foundation_sdk.models.dashboard import Dashboard

from fleetfed.shared.monitoring.catalog import SERIES_NAMES

ROOT: Final = Path(__file__).resolve().parents[2]
DIRECTORY: Final = ROOT / "deploy/monitoring/dashboards"
NAMES: Final = ("executive", "oncall", "debug")
_VARIABLES: Final = {"$window": "1m", "$site": ".*", "$task": ""}
_ROUNDS: Final = 30


def _builder() -> Any:
    spec = importlib.util.spec_from_file_location("build_dashboards", ROOT / "deploy/monitoring/build_dashboards.py")
    assert spec is not None
    assert spec.loader is not None
    module = importlib.util.module_from_spec(spec)
    sys.modules[spec.name] = module
    spec.loader.exec_module(module)
    return module


def load(name: str) -> dict[str, Any]:
    return json.loads((DIRECTORY / f"{name}.json").read_text())


def queries(name: str) -> Iterator[tuple[str, str]]:
    """Panel and query, with the variables filled in."""
    for panel in load(name)["panels"]:
        for target in panel.get("targets", ()):
            query = target["expr"]
            for variable, value in _VARIABLES.items():
                query = query.replace(variable, value)
            yield panel["title"], query


@pytest.mark.parametrize("name", NAMES)
def test_dashboard_files_match_the_builder_output(name: str) -> None:
    assert load(name) == _builder().build(name)


@pytest.mark.parametrize("name", NAMES)
def test_dashboards_use_only_fields_in_the_grafana_schema(name: str) -> None:
    """What Grafana does not know it passes over without a word: an option that is misspelled would just do nothing."""
    plugins.register_default_plugins()
    dashboard = load(name)
    read = json.loads(JSONEncoder().encode(Dashboard.from_json(dashboard)))
    assert list(_lost(dashboard, read)) == []


def _lost(ours: Any, read: Any, place: str = "") -> Iterator[str]:
    """Whatever of ours has not come back as it is; that Grafana adds its defaults is no loss."""
    if isinstance(ours, dict) and isinstance(read, dict):
        for key, value in ours.items():
            yield from _lost(value, read.get(key), f"{place}.{key}")
    elif isinstance(ours, list) and isinstance(read, list) and len(ours) == len(read):
        for index, (value, other) in enumerate(zip(ours, read, strict=True)):
            yield from _lost(value, other, f"{place}[{index}]")
    elif ours != read:
        yield f"{place}: {ours!r} is read as {read!r}"


@pytest.mark.parametrize("name", NAMES)
def test_dashboard_panels_have_unique_ids_and_do_not_overlap(name: str) -> None:
    dashboard = load(name)
    assert dashboard["uid"] == f"fleetfed-{name}"
    assert dashboard["schemaVersion"] >= 36
    panels = dashboard["panels"]
    assert len({panel["id"] for panel in panels}) == len(panels)
    taken: set[tuple[int, int]] = set()
    for panel in panels:
        place = panel["gridPos"]
        cells = {(place["x"] + x, place["y"] + y) for x in range(place["w"]) for y in range(place["h"])}
        assert place["x"] + place["w"] <= 24
        assert not cells & taken, panel["title"]
        taken |= cells
        assert panel["title"]
        references = [target["refId"] for target in panel.get("targets", ())]
        assert len(set(references)) == len(references)


@pytest.mark.parametrize("name", NAMES)
def test_dashboard_queries_use_only_exported_series(name: str) -> None:
    for title, query in queries(name):
        assert "$" not in query, title
        used = set(re.findall(r"\b(?:fleetfed|process)_[a-z_]+\b", query))
        assert used, title
        assert used <= SERIES_NAMES, (title, used - SERIES_NAMES)


def test_grafana_provisioning_sets_dashboard_path_and_default_datasource() -> None:
    directory = ROOT / "deploy/monitoring/provisioning"
    (provider,) = yaml.safe_load((directory / "dashboards/fleetfed.yml").read_text())["providers"]
    assert provider["options"]["path"] == "/etc/grafana/fleetfed"
    (source,) = yaml.safe_load((directory / "datasources/prometheus.yml").read_text())["datasources"]
    assert source["type"] == "prometheus"
    assert source["isDefault"]


@pytest.fixture
def scraped(tmp_path: Path) -> Iterator[Prometheus]:
    demo = tmp_path / "demo"
    with (tmp_path / "demo.log").open("wb") as log:
        fleet = subprocess.Popen(
            [
                *(sys.executable, "-m", "fleetfed.cli", "demo", "--metrics", "--keep"),
                *("--devices", "6", "--gateways", "2", "--rounds", str(_ROUNDS)),
                *("--dir", str(demo)),
            ],
            stdout=log,
            stderr=log,
        )
        prometheus = Prometheus(tmp_path, demo / "prometheus.json")
        try:
            wait_until(lambda: (demo / "report.json").exists() or fleet.poll() is not None, seconds=4 * PATIENCE)
            assert fleet.poll() is None, (tmp_path / "demo.log").read_text()
            yield prometheus
        finally:
            for process in (fleet, prometheus.process):
                process.send_signal(signal.SIGINT)
            for process in (fleet, prometheus.process):
                process.wait(PATIENCE)


@pytest.mark.slow
@pytest.mark.needs("prometheus")
def test_a_demo_fills_every_panel_and_raises_no_alert(scraped: Prometheus) -> None:
    # Devices report telemetry at most once a minute.
    deadline = time.monotonic() + 60 + PATIENCE
    # The demo's model is a classifier, so it has an accuracy and no error.
    absent = 'fleetfed_model_error{task=""}'
    missing = [(title, query) for name in NAMES for title, query in queries(name) if query != absent]
    while missing and time.monotonic() < deadline:
        missing = [(title, query) for title, query in missing if not scraped.shows(query)]
        if missing:
            time.sleep(1)
    assert not missing
    wait_until(lambda: all(target["health"] == "up" for target in scraped.ask("targets")["activeTargets"]))
    assert not scraped.alerts()
    rules = scraped.rules()
    assert rules
    assert all(rule["health"] == "ok" for rule in rules), [rule.get("lastError") for rule in rules]
